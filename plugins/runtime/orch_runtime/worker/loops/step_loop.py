"""Support for framework adapters whose script loops over step numbers and fetches each batch with `next()`.

Such a script has no loop over epochs, so the adapter must begin and end the job's epochs for it.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from orch_runtime.worker.loops.batch_loop import BatchLoop
from orch_runtime.worker.outputs.loop_points import Place
from orch_runtime.worker.view.decisions import STATE_PREFIX, Decisions

ENTRANCE = f"{STATE_PREFIX}the loop over steps"


class StepLoop:
    """The operations that a framework adapter needs for a script whose training loop counts steps, not epochs.

    Attributes:
        has_left: Returns whether the script has left that loop, even if the adapter has yet to end training.
    """

    def __init__(self, batch_loop: BatchLoop, decisions: Decisions) -> None:
        self._batch_loop = batch_loop
        self._decisions = decisions
        self._position = batch_loop.context.position
        self._steps = batch_loop.context.steps
        self.has_left: Callable[[], bool] = lambda: False

    @property
    def entrance(self) -> Any:
        """The name of the script's loop that the workers have agreed is the training loop, or None if undecided."""
        return self._decisions.get(ENTRANCE)

    def decide_entrance(self, name: str) -> str:
        """Agree with the other workers on which of the script's loops is the training loop, and return its name.

        `name` is this worker's proposal.
        """
        return self._decisions.decide(ENTRANCE, name)

    def renumber_epochs(self, count: int) -> None:
        """Set the job's total number of epochs to `count`, and make a new job begin with epoch 0.

        Call this before the first batch.
        """
        self._steps.starting_point.begin_at(0, 0)
        self._position.epoch = self._steps.cursor.epoch
        self._position.max_epochs = count
        self._steps.epoch.begin(self._position.epoch)
        self._batch_loop.context.reporter.tell_epoch(self._position.epoch)
        self._batch_loop.context.main_code.reach(Place.EPOCH)

    def postpone_state(self) -> None:
        """Delay loading the job's training state into the script's objects on a worker that joins or resumes.

        The state is then loaded when the script fetches its first batch, or when `install_state` is called.
        """
        self._position.preinstalls = False

    def install_state(self, *, is_final: bool) -> None:
        """Load the job's training state into the script's model and other objects on a worker that joins or resumes.

        If `is_final` is false, the state is loaded a second time when the script fetches its first batch.
        """
        self._steps.starting_point.install_state(is_final=is_final)

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Return a context manager that ends training after the current step.

        The caller must close its iterator over batches inside the `with` block. A resumed job can then continue with
        the next batch, even in the middle of an epoch. That would not be possible after a plain `break`.
        """
        position = self._position
        loop = self._batch_loop
        position.max_steps = self._steps.global_step
        with self._steps.data_position.preserving_regularity():
            if loop.batch is not None and loop.inner_done and position.loader is not None:
                position.next_start = position.loader.order.batch(position.start).stop
            yield
