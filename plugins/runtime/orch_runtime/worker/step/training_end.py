"""The end of training on a worker: the script's request to stop, the last checkpoint, and the summary."""

import hashlib
import time
from contextlib import suppress
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import Finished
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.guard import format_steps
from orch_core.contracts.job import JobSpec
from orch_runtime.local import local_ranks
from orch_runtime.protocol.job_summary import MIXED_HARDWARE, OTHER_HARDWARE, UNCHECKED
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import LeaveLoops
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.servers.parameter_owners import ParameterOwners
from orch_runtime.worker.state.capture import weights_sha256
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.task_runner import TaskRunner
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge, Ended

HASHING_SHARE = 0.1  # of the grace period, which a stopped job needs for its checkpoint
NOT_DETERMINISTIC = "the sync strategy is not deterministic"
KERNELS_VARY = "an accelerator's kernels may add in another order each time: see docs/reference/gpus.md"


@dataclass(eq=False, repr=False)
class TrainingEnd:
    """The part of a worker that ends training together with the other members."""

    _spec: JobSpec
    _bridge: ControlBridge
    _stepper: Stepper
    _state: TrainingState
    _prepared: Prepared
    _links: MemberLinks
    _checkpoints: CheckpointWriter
    _tasks: TaskRunner

    def __post_init__(self) -> None:
        self._ranks = local_ranks.current()
        self.stop_wanted = False  # the script has called `run.stop()`

    def is_stopping(self) -> bool:
        """Return whether training ends now because the script has called ``run.stop()``.

        If any process of this worker has made that call, this method waits to learn how far the other members are. If
        one of them is already in the next step, the result is False, and training ends after that step instead.
        """
        wanted = self.stop_wanted  # read once: a signal handler may set it at any time
        if self._ranks.size > 1 and (wanted := self._ranks.combined("the end of a batch", wanted, any)):
            self.stop_wanted = True
        if not wanted:
            return False
        applied = self._stepper.loop.applied
        has_trained = applied is not None and applied >= 0
        if not has_trained or self._state.epoch.is_fast_forwarding:
            return False
        if self._state.history.accumulates:
            # The barrier carries the stop request, and training ends with the next exchange.
            return False
        if self._ranks.decided("run.stop()", lambda: self._stepper.requests.end_at is not None):
            return False
        self._bridge.tell_now(stops=self._stepper.loop.applied)
        with self._bridge as stepper:
            stepper.begin(entrance=False, stops=True)
        task = self._tasks.run_between_steps()
        self._bridge.tell(stops=None)
        return isinstance(task, LeaveLoops)

    def ends_script(self) -> bool:
        """Return whether the script must end within its loop, because the job was stopped from outside.

        A script that has called ``run.stop()`` in the meantime has finished its training, and runs to its end.
        """
        if self._state.end_reason != INTERRUPTED:
            return False
        return not self._ranks.combined("the end of a stopped job", self.stop_wanted, any)

    def save_stopped(self, cursor: Cursor) -> None:
        """Write the last checkpoint of a job that stops early. A resumed job continues at the data position
        `cursor`.
        """
        self._state.data_position.set_accumulating(accumulates=False)
        ended_in = self._stepper.last_step.ended_in
        self._checkpoints.final.stop(ended_in, lambda: replace(self._state.snapshot(cursor), end_reason=""))
        self._keep_last_state()

    def _keep_last_state(self) -> None:
        """Block until the last checkpoint is complete, so that the script cannot change the training state.

        The state is still needed because, if a member dies now, another must write its part of the checkpoint. While it
        waits, this worker sends the last step's results to members that lack them.
        """

        def needs_state() -> bool:
            return self._ranks.combined("the last checkpoint", self._checkpoints.final.needs_state(), any)

        if needs_state():
            self._bridge.tell_now(activity="writing the last checkpoint")
            with self._bridge as stepper:
                stepper.loop.serve()
            while needs_state():
                self._tasks.serve_briefly()
            self._bridge.clear_activity()
        self._checkpoints.final.release_state()

    def finish(self) -> None:
        """Write the last checkpoint, and report the summary of the training.

        Until the leader has committed the job's end, this worker still sends its state to workers that need it.
        """
        self._checkpoints.final.end(self._stepper.last_step.ended_in, self._state.snapshot)
        self._state.data_position.rewind_epoch()  # a worker that joins now runs no more steps
        self._bridge.tell_now(done=self.finished(), left=self._stepper.loop.applied)
        with suppress(Ended):
            self._tasks.run_between_steps()
        self._bridge.tell_now(activity="writing the last checkpoint")
        self._checkpoints.final.wait()
        self._checkpoints.close()
        self._links.close()
        blocks = self._state.blocks
        if blocks is not None and blocks.owners.why_too_large and self._state.end_reason == "stop":
            raise ConfigurationError(f"training has stopped early, because {blocks.owners.why_too_large}")

    def await_readers(self) -> None:
        """Keep this worker alive after its script has ended, while other members' scripts may still read from it.

        They may request state that only some workers hold, such as a table's rows or a part of the optimizer's state.
        """
        if self._state.blocks is not None and self._stepper.ended and self._stepper.plan is not None:
            self._state.blocks.server.await_other_scripts(self._stepper.plan.me)
        elif self._stepper.ended and self._stepper.plan is not None and isinstance(self._state.owners, ParameterOwners):
            self._state.owners.await_readers()

    def finished(self) -> Finished:
        """Return this worker's summary of the finished training, with digests of its state and weights."""
        history = self._state.history
        assert history.training is not None
        assert self._stepper.loop.applied is not None
        inexact = self._why_inexact()
        digests = self._ranks.gather("the end of training", self._state.comparable().digests())
        until = time.monotonic() + HASHING_SHARE * self._spec.grace_s

        def is_too_late() -> bool:
            is_late = self._bridge.news.is_stopped and time.monotonic() > until
            return self._ranks.decided("the hash of the weights", lambda: is_late)

        compared = [[*rank_digests] for rank_digests in digests]
        weights_hash = weights_sha256(self._prepared.models, is_too_late)
        if self._state.blocks is not None:
            block_digests = self._state.blocks.owners.final_digests(is_urgent=self._bridge.news.is_stopped)
            self._state.comparison_log.note(block_digests=block_digests)
            is_stopped = self._state.end_reason in ("stop", INTERRUPTED)
            block_hashes = self._state.blocks.hashes(lambda: is_stopped and is_too_late())
            is_complete = weights_hash and all(block_hashes.values())
            weights_hash = _sha256([weights_hash, sorted(block_hashes.items())]) if is_complete else ""
        return Finished(
            steps=self._state.global_step,
            digest=_sha256(compared),
            weights_sha256=weights_hash,
            final=history.means | history.outer,
            training=history.training,
            bit_exact=not inexact,
            inexact=inexact,
            stopped=self._state.end_reason in ("stop", "left", INTERRUPTED),
            cursor=self._state.cursor,
            cuts=history.cuts,
            skipped_steps=format_steps(history.guard.skipped),
        )

    def _why_inexact(self) -> str:
        """Return the reason why the result may not be bit-exact, or "" if it is bit-exact."""
        state = self._state
        if state.exactness.why:
            return state.exactness.why
        if not state.reducer.strategy.deterministic:
            return NOT_DETERMINISTIC
        if not accelerator.is_exact(self._prepared.parameters):
            return KERNELS_VARY
        if self._spec.mixed_hardware:
            return MIXED_HARDWARE
        if state.lineage.stamp.was_mixed:
            return OTHER_HARDWARE
        return "" if self._spec.diagnostics else UNCHECKED


def _sha256(value: object) -> str:
    return hashlib.sha256(str(value).encode()).hexdigest()
