"""Scripts whose main worker has duties: their set-ups, the code that only the main worker runs, and their promises."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from orch_core.contracts.cluster_state import ClusterState, MainDuties
from orch_core.contracts.ids import MAIN, GlobalStep, Step, slot_and_incarnation
from orch_core.contracts.job import JobStatus
from orch_runtime.messages.status import MissedWork
from orch_runtime.protocol.leader.main_worker import INCOMPLETE
from orch_runtime.protocol.leader.missed_work import REPEATS_WORK
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.view_plan import Plan
from tests.simulator.checks import hold

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation
    from tests.simulator.worker import Worker

FOLDER = "folder"  # the name of the decision; each worker proposes its own id


class Setup:
    """The part of one worker's script that precedes its loops."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.folder: str | None = None

    @property
    def proposals(self) -> tuple[tuple[str, str], ...]:
        return () if self.folder is None or self._decided is not None else ((FOLDER, self.folder),)

    def run(self) -> Generator[float | None]:
        """Settle the folder with the leader, and make the script fail by chance."""
        worker, simulation = self.worker, self.worker.simulation
        swarm = simulation.swarm
        if not swarm.duties:
            return
        self.folder = worker.id
        worker.hop(worker.report)
        while self._decided is None:
            yield None
        self.folder = self._decided
        may_fail = worker.world.now < swarm.until_s and slot_and_incarnation(worker.id)[1] > 1
        if may_fail and _has_holder(worker.cluster_state) and worker.world.chance(swarm.failing_setups):
            worker.code.digest = "raises at start"

    @property
    def _decided(self) -> str | None:
        cluster_state = self.worker.cluster_state
        return None if cluster_state is None else dict(cluster_state.decisions).get(FOLDER)


@dataclass(slots=True)
class MainFiles:
    """What the main workers have written. It outlives all processes."""

    rows: set[int] = field(default_factory=set)  # the steps after which the main worker's code has been completed
    reached: GlobalStep = GlobalStep(0)  # see `MainProgress`


class MainCode:
    """The code that only the main worker runs after some steps, and the rules of `orch_runtime`'s `MainCode`."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.missed_work: MissedWork | None = None
        self._files = worker.simulation.duty_checks.files
        self._every = worker.simulation.swarm.main_code_every if worker.place == MAIN else 0
        self._has_arrived = False
        self._is_frozen = False

    def run(self) -> Generator[float | None]:
        """Run the code that follows the step just applied, and record that it is complete."""
        if not self._every:
            return
        if self._step % self._every == 0:
            yield self.worker.simulation.swarm.outer_s
            self.worker.point("main code")
            self._files.rows.add(self._step)
        self._record()

    def arrive(self) -> Generator[float | None]:
        """Report code that no main worker has completed, if this one has just received its first state."""
        worker, files = self.worker, self._files
        if not self._every or self._has_arrived or worker.script.steps.loop.applied is None:
            return
        self._has_arrived = True
        files.rows = {step for step in files.rows if step <= self._step}  # see `LogMarks`
        last_due = self._step - self._step % self._every
        if files.reached < last_due:
            self.missed_work = MissedWork(files.reached, files.reached, "log.csv")
            worker.script.paused = True
            worker.hop(worker.report)
            worker.point("missed work")
            while not self._is_answered:
                yield None
            worker.script.paused = False
            self._is_frozen = worker.script.steps.requests.stop
        self._record()

    @property
    def _is_answered(self) -> bool:
        assert self.worker.cluster_state is not None
        instructions = Instructions.of(self.worker.cluster_state)
        return instructions.fails_at_end or instructions.stop or self.worker.script.steps.ended

    @property
    def _step(self) -> GlobalStep:
        return self.worker.simulation.course.number(self.worker.script.steps.loop.next_step)

    def _record(self) -> None:
        if not self._is_frozen:
            self._files.reached = self._step


class DutyChecks:
    """The promises to a script whose main worker has duties."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.swarm = simulation, simulation.swarm
        self.files = MainFiles()

    def reduces(self, worker: Worker, plan: Plan, step: Step) -> None:
        """Check a member that begins to reduce a training step."""
        members = [self.simulation.workers[one] for one in plan.view.workers]
        folders = {member.setup.folder for member in members}
        hold(len(folders) == 1, f"a job decides once, and view {plan.view.number} has the folders {folders}")
        if self.swarm.duties is MainDuties.TRAINING and self.swarm.main_timeout_s and step % self.swarm.join_every == 0:
            may_train = MAIN in plan.view.slots or worker.script.steps.requests.stop
            hold(may_train, f"{worker.name} reduces step {step} without the main worker")

    def explains_failure(self, cluster_state: ClusterState) -> bool:
        """Return whether random faults have left the job no other way than to fail."""
        failure = cluster_state.failure
        if failure is None or not self.swarm.duties or not self.swarm.faults:
            return False
        if failure.message.startswith(REPEATS_WORK):
            return True
        if failure.message == INCOMPLETE:
            return not self.has_completed and not self.simulation.workers[failure.worker].alive
        if failure.message != "the new code raises":
            return False
        return cluster_state.deferred_failure is not None or not _has_holder(cluster_state)

    @property
    def has_completed(self) -> bool:
        """Whether a main worker has run the script to its end."""
        return any(one.place == MAIN and one.script.is_complete for one in self.simulation.workers.values())

    def ended(self) -> None:
        simulation, cluster_state = self.simulation, self.simulation.register.cluster_state
        assert cluster_state is not None
        outcomes = [agent.outcome for agent in simulation.agents] if simulation.ends_without_leader else []
        if self.swarm.duties and JobStatus.FINISHED in (cluster_state.status, *outcomes):
            hold(self.has_completed, "the job is finished, and no main worker has completed the script")
        if self.swarm.duties and cluster_state.status is JobStatus.STOPPED and cluster_state.runs_end:
            hold(self.has_completed, "`orch stop --finish` succeeds, and no main worker has completed the script")
        is_success = cluster_state.status in (JobStatus.FINISHED, JobStatus.STOPPED)
        if (every := self.swarm.main_code_every) and is_success and self.has_completed:
            assert cluster_state.finished is not None
            skipped = sorted({*range(every, cluster_state.finished.steps + 1, every)} - self.files.rows)
            hold(not skipped, f"the job succeeds, and no main worker has run its code after the steps {skipped}")


def _has_holder(cluster_state: ClusterState | None) -> bool:
    return cluster_state is not None and not {*cluster_state.living_members}.isdisjoint(cluster_state.formed_members)
