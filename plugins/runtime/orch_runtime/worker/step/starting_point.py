"""The position and the state with which the script of a new, joining or resumed worker starts to train."""

from collections.abc import Callable
from copy import replace
from dataclasses import dataclass

from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.worker.diagnostics.reproducibility import REPEATED_EPOCH
from orch_runtime.worker.resume.partial_epoch import PartialEpoch
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.task_runner import TaskRunner
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge


@dataclass(eq=False, repr=False)
class StartingPoint:
    """The part of a worker that brings its script to the point at which the job starts or continues."""

    _bridge: ControlBridge
    _stepper: Stepper
    _state: TrainingState
    _prepared: Prepared
    _tasks: TaskRunner

    @property
    def edited_options(self) -> str:
        """A description of the script's optimizer options that differ from the restored checkpoint, or ""."""
        return self._state.arrival.edited_options

    @property
    def has_waiting_state(self) -> bool:
        """Whether a received training state still has to be loaded into the script's model and optimizers."""
        return self._state.arrival.state is not None

    def join(self) -> None:
        """Wait until this worker has a training state. Raises Ended if the job ends first."""
        with self._bridge.own_tensors.lent(self._state.capture().tensors):
            self._tasks.run_between_steps(lambda: self._stepper.loop.applied is not None)
            self._await_blocks()

    def _await_blocks(self) -> None:
        """Wait until this worker has restored its share of any weights that are divided among workers.

        An example is a table's rows. Loading cannot wait until the next step, because any member's script may read the
        rows earlier, for example in an evaluation at the end of an epoch.
        """
        blocks = self._state.blocks
        if blocks is None or not blocks.owners.awaits_assignment:
            return
        with self._bridge as stepper:
            stage = stepper.loop.serve()
        self._tasks.run_between_steps(lambda: not blocks.owners.awaits_assignment)
        with self._bridge as stepper:
            stepper.loop.stop_serving(stage)

    def begin_at(self, epoch: int, offset: int) -> None:
        """Make a new job start in `epoch`, after the first `offset` samples.

        Do nothing if this worker has already run a step, or continues from a checkpoint or another member's state.
        """
        applied = self._stepper.loop.applied
        has_trained = applied is not None and applied >= 0
        if not has_trained and not self._state.epoch.is_fast_forwarding:
            self._state.data_position.move_to(replace(self._state.cursor, epoch=epoch, offset=offset))

    def preinstall_state(self) -> None:
        """Load a received training state early, so that the script's code before the epoch's first batch sees it.

        This does nothing if the state is from the middle of the first epoch. On the other workers, that code ran with
        the untrained model, so it should do the same here.
        """
        if self._state.cursor.is_epoch_start or self._state.cursor.epoch:
            self._state.arrival.show(self._prepared, is_epoch_start=self._state.cursor.is_epoch_start)

    def settle_first_rates(self) -> None:
        """Record the learning rates with which an epoch begins, or show them to a script that starts within the epoch.

        The code at the top of the epoch may read or decay them, and must see what it saw on the other workers. A rate
        that the user has edited for a resume takes precedence.
        """
        log = self._state.epoch
        all_groups = (group for optimizer in self._prepared.optimizers for group in optimizer.param_groups)
        groups = [group for group in all_groups if isinstance(group.get("lr"), float)]
        if self.has_waiting_state and not self.edited_options and len(log.first_rates) == len(groups):
            self._state.arrival.show_rates(groups, log.first_rates)
        else:
            log.first_rates = tuple(float(group["lr"]) for group in groups)

    def install_state(self, *, is_final: bool) -> None:
        """Load the training state from a member or a checkpoint into the script's model and optimizers now.

        If `is_final` is true, the received copy is then released. Otherwise it is loaded again when the next batch
        begins.
        """
        if is_final:
            self._state.install()
        else:
            self._state.arrival.show(self._prepared, is_epoch_start=False)

    def find_start(self, epoch: int, find: Callable[[PartialEpoch], int | str]) -> None:
        """Move to the sample at which training continues, after restoring a checkpoint from the middle of `epoch`.

        This does nothing unless such a checkpoint has just been restored.

        The callback `find` gets the checkpoint's progress in the epoch, and returns the number of samples to skip. If
        it cannot tell, it returns a string with the reason, and the epoch restarts from its first sample.
        """
        arrival = self._state.arrival
        partial_epoch = arrival.left
        arrival.left = None
        if partial_epoch is None or partial_epoch.cursor.epoch < epoch:
            return
        if isinstance(offset_or_reason := find(partial_epoch), int):
            self._state.data_position.move_to(replace(self._state.cursor, offset=offset_or_reason))
        else:
            self._state.data_position.rewind_epoch()
            arrival.restart_reason = offset_or_reason
            if partial_epoch.cursor.offset:
                self._state.exactness.why = self._state.exactness.why or REPEATED_EPOCH
            self._state.history.stream = None
            self._state.epoch.restart()
