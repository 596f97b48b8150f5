"""`orch update` in the simulator: versions of the code, the script's holds, and the promises of an update.

The digest of a version says how it behaves. All versions compute the same bits, so that the other checks still apply.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.code_update import Hold, UpdateStage
from orch_core.contracts.ids import Step
from orch_core.contracts.job import CodeVersion
from orch_runtime.protocol.worker import stepper_tasks
from orch_runtime.protocol.worker.update_holds import HoldPoints, hold_of
from orch_runtime.protocol.worker.view_plan import Plan
from tests.simulator.checks import hold
from tests.simulator.world import Killed

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation
    from tests.simulator.worker import Worker

OLD, GOOD = CodeVersion("old"), "good"
#: Each is a way to fail and the place of the script at which that happens.
BROKEN = (
    "raises at start",
    "crashes at start",
    "exits at start",
    "hangs at start",
    "raises after the backward pass",
    "crashes after the backward pass",
    "hangs after the backward pass",
    "ends its loops",
)
ENDS_IN_A_VIEW = "ends its loops in its first view"
SLOW_MAIN = "raises late on the main worker"
SLOW = {SLOW_MAIN: "w0", "raises late on another worker": "w1"}  # each with the slot in which it fails
LATE_S = 15.0  # longer than a fresh view waits for a missing worker


def request(digest: str, timeout_s: float = 30.0) -> dict[str, str]:
    """Return the arguments of the command that updates a job to the version `digest`."""
    return {"id": digest, "code": codec.encode(CodeVersion(digest)).decode(), "timeout_s": str(timeout_s)}


class Code:
    """The version that one worker runs, and its waits for an update."""

    def __init__(self, worker: Worker, version: CodeVersion = OLD) -> None:
        self.worker, self.digest = worker, version.digest
        self.failure: Failure | None = None
        self.held: Hold | None = None
        self._points = HoldPoints(version.since)

    @property
    def has_no_step(self) -> bool:
        """Whether the version ends its loops now, without having trained."""
        is_member = self.digest == ENDS_IN_A_VIEW and self.worker.script.steps.view.ready_in is not None
        return is_member or self.digest == "ends its loops"

    def run(self, place: str) -> Generator[float | None]:
        """Fail at this place of the script, if the version does."""
        how, _, where = self.digest.partition(" ")
        if (place, self.worker.place) == ("at start", SLOW.get(self.digest)):
            yield LATE_S
        elif where != place:
            return
        while how == "hangs":
            yield None
        if how == "misfits":
            self.worker.give_way("it reads other data")
        if how == "raises":
            self.failure = Failure(self.worker.id, "script", "the new code raises")
            self.worker.report()
            yield 0.01
        self.worker.exit({"raises": 1, "crashes": -11, "exits": 0}[how])
        raise Killed

    def wait(self, copied: int) -> Generator[float | None]:
        """Serve the state for as long as an update holds the worker, as `UpdateHold` does."""
        worker, script = self.worker, self.worker.script
        steps, number = script.steps, script.course.number
        if (
            not self._points.is_new(copied, number(steps.loop.next_step))
            or hold_of(steps, copied, number(steps.loop.next_step)) is None
        ):
            return
        worker.point("held")
        stage = steps.loop.serve()
        while (held := hold_of(steps, copied, number(steps.loop.next_step))) is not None:
            if held != self.held:
                self.held = held
                worker.hop(worker.report)
            task = steps.next(worker.world.now)
            script.tell()
            if isinstance(task, stepper_tasks.Wait):
                yield None
            else:
                yield from script.attempt(task)
        steps.loop.stop_serving(stage)
        self.held = None


class UpdateChecks:
    """The promises of an update, which hold whatever fails meanwhile."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation

    def committed(self, old: ClusterState, new: ClusterState) -> None:
        update = new.update
        if update is None or update == old.update:
            return
        if update.stage is UpdateStage.TRYING and not old.is_trying_update:
            trained = self.simulation.course.number(self.simulation.checks.furthest + 1)
            hold(update.step == trained, f"the new code begins at step {update.step}, and the old has done {trained}")
        if update.stage is UpdateStage.DONE:
            hold(update.code.digest.startswith(GOOD), f"an update to code that {update.code.digest} is done")
        expected = update.code if update.stage in (UpdateStage.TRYING, UpdateStage.DONE) else update.old_code
        hold(new.job.code == expected, f"the job has the code {new.job.code} while its update is {update.stage}")

    def applied(self, worker: Worker, plan: Plan, step: Step) -> None:
        cluster_state = self.simulation.register.cluster_state
        if cluster_state is None or (update := cluster_state.update) is None:
            return
        versions = {self.simulation.workers[member].code.digest for member in plan.view.workers}
        hold(len(versions) == 1, f"view {plan.view.number} mixes the versions {sorted(versions)}")
        number = self.simulation.course.number(step)
        if update.step is None or number < update.step or cluster_state.forgotten is not None:
            return
        if worker.member.generation < update.generation:
            hold(False, f"{worker.name} applies step {step} with the old code, after the checkpoint of the update")
        if worker.member.generation == update.generation and update.stage is not UpdateStage.DONE:
            is_first = number <= update.step + 1
            hold(is_first, f"{worker.name} has reached step {step} with code that is still on trial")

    def writes(self, worker: Worker) -> None:
        """Check a worker that begins to write a part of a checkpoint."""
        cluster_state = self.simulation.register.cluster_state
        if cluster_state is not None and (update := cluster_state.update) and update.stage is not UpdateStage.DONE:
            is_new = update.step is not None and worker.member.generation == update.generation
            hold(not is_new, f"{worker.name} writes a checkpoint with code that is on trial or has failed")

    def rest(self, worker: Worker) -> None:
        """Check a worker that runs the script's code after its loops."""
        cluster_state = self.simulation.register.cluster_state
        if cluster_state is not None and cluster_state.update is not None and cluster_state.job.code is not None:
            is_current = worker.code.digest == cluster_state.job.code.digest
            hold(is_current, f"{worker.name} runs the rest of another version than the job's")
