"""Collective operations other than training steps, such as evaluations, all-gathers and copies of state.

The code calls them *exchanges*. Each runs through `StepDriver.run_step` like a training step, so it survives a view
change in the same way. It does not increase the count of training steps.
"""

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.ids import Shard
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import Open
from orch_runtime.worker.step.alignment import Alignment, Place
from orch_runtime.worker.step.contributions import Contributions
from orch_runtime.worker.step.logged_means import LoggedMeans
from orch_runtime.worker.step.step_end import StepWork
from orch_runtime.worker.step.task_runner import TaskRunner
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.step.update_hold import UpdateHold
from orch_runtime.worker.view.control_bridge import ControlBridge


@dataclass(eq=False, repr=False)
class Exchanges:
    """The runner of collective operations without gradients, such as evaluations and all-gathers."""

    _bridge: ControlBridge
    _stepper: Stepper
    _state: TrainingState
    _tasks: TaskRunner
    _contributions: Contributions
    _update_hold: UpdateHold
    _run_step: Callable[[], Iterator[Shard]]
    _alignment: Alignment = field(init=False)  # exists after start()

    def start(self, alignment: Alignment) -> None:
        """Set the object that copies one member's state to all others. It exists only once the model is known."""
        self._alignment = alignment

    def begin_evaluation(self, checksum: int, size: int) -> bool:
        """Start an evaluation whose shards the members divide among them, and return whether it has started.

        `StepDriver.run_step` then yields this worker's shards. `checksum` identifies the order of the samples, and
        `size` is the batch size.

        No evaluation starts before this worker has a training state, or after training is over. Nor does one start
        while the script of a joining or resumed worker is still on its way to the point where training continues.
        """
        if self._stepper.loop.applied is None or not self._state.may_exchange or self._state.epoch.is_fast_forwarding:
            return False
        self.begin(ExchangeKind.EVALUATION, checksum, size)
        return True

    @property
    def evaluated(self) -> Mapping[str, float]:
        """The mean of each value that was logged in the evaluation that has just ended, by name."""
        return self._contributions.work.evaluated

    def update(self) -> None:
        """Exchange the new parameter values between the members after an optimizer step.

        This is needed when the optimizer's state is divided among them, so that each updates only some parameters.
        """
        if self._stepper.loop.applied is None or self._state.epoch.is_fast_forwarding:
            return  # the optimizer's result is overwritten when the first step begins
        self.begin(ExchangeKind.UPDATE, zlib.crc32(str(self._state.owners.touched).encode()))
        self.run_without_passes()

    def gather(self, payload: str) -> Sequence[str]:
        """All-gather one string from every member, and return the strings in the order of the view."""
        self.begin(ExchangeKind.GATHERING, 0)
        self._contributions.work.payload = payload
        self.run_without_passes()
        return self._contributions.work.gathered

    def align(self, place: Place, cursor: Cursor) -> Cursor:
        """Copy one member's state to all others, if a copy is due at `place`, a point in the script.

        The copy removes the rounding differences that mixed hardware causes.

        Returns the position in the data at which the script continues. Without a copy, that is `cursor`. After a copy,
        it is `cursor` with up-to-date counts of shards and of collective operations.
        """
        if not self._alignment.is_due(place, cursor):
            return cursor
        self._state.leave_step()
        self._state.install()
        self._alignment.begin(place)
        self.begin(ExchangeKind.ALIGNMENT, place.value)
        self.run_without_passes()
        return replace(cursor, shards=self._state.cursor.shards, evaluations=self._state.cursor.evaluations)

    def begin(self, kind: ExchangeKind, checksum: int, size: int = 0) -> None:
        """Start a collective operation without gradients, such as an evaluation or an all-gather.

        While it runs, `kind`, `checksum` and `size` are stored in this worker's position in the data. The members
        compare their positions, and so notice if they run different operations. The position is restored afterwards.
        """
        before = self._state.cursor
        # Before an alignment, the script may not have begun any epoch.
        epoch = before.epoch if kind is ExchangeKind.ALIGNMENT else self._state.epoch.number
        self._state.data_position.move_to(replace(before, epoch=epoch, trip=kind.value, reads=checksum, size=size))
        if kind is ExchangeKind.ALIGNMENT:
            # After run.stop() on another member, a training step still follows.
            self._bridge.tell(cursor=self._state.cursor)
        with self._bridge as stepper:
            stepper.begin(entrance=False, may_end=False)
        task = self._tasks.run_between_steps()
        assert isinstance(task, Open), "training ends between two batches only"
        if task.results is not None and task.results.parts[0].cursor not in (None, self._state.cursor):
            self._tasks.give_way(f"it is at {self._state.cursor}, the members at {task.results.parts[0].cursor}")
        if kind is ExchangeKind.EVALUATION:
            self._contributions.work = StepWork()
            self._state.begin(task.step, sums=False)
            self._update_hold.wait(ends_trial=False)
        else:  # in a step's post-backward code, so that step's `StepWork` continues
            self._state.begin_exchange(task.step)
        self._contributions.work.before = before
        self._bridge.clear_activity()
        self._tasks.await_local_ranks()
        with self._bridge as stepper:
            stepper.enter(learns=False)

    def run_without_passes(self, look: Callable[[Shard], None] = lambda shard: None) -> None:
        """Run a collective operation that does not use the model, such as an all-gather. Call :meth:`begin` first.

        The operation assigns shards to members as a training step does. The callback `look` is called with the number
        of each shard that this worker gets.
        """
        for shard in self._run_step():
            look(shard)
            self._contributions.work.passes -= 1
            self._contributions.add_totals(shard, LoggedMeans())
