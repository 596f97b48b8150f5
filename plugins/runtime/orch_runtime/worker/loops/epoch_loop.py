"""The loop over ``run.epochs``, and the end of training.

A worker that joins a running job starts to catch up here, not only in ``run.batches``, because it must know which epoch
to yield. The state is installed when ``run.batches`` first yields, so earlier code cannot disturb it. If epochs are
irregular (see :mod:`orch_runtime.worker.loops.batch_loop`), the joiner waits for the start of an epoch, and installs
the state before that code, too.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from orch_runtime.worker.loops.batch_loop import BatchLoop
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.loops.loop_position import LoopPosition
from orch_runtime.worker.seeds import epoch_seed, seed_all
from orch_runtime.worker.sharded import sharding_checks
from orch_runtime.worker.view.control_bridge import Ended

if TYPE_CHECKING:
    from orch_runtime.worker.session import Session


class EpochLoop:
    """The script's one loop over epochs."""

    def __init__(self, session: "Session", guard: LoopGuard, position: LoopPosition, batch_loop: BatchLoop) -> None:
        self._session, self._steps = session, session.steps
        self._guard, self._position, self._batch_loop = guard, position, batch_loop
        self.ended = False

    def run(self, count: int, begins_at: tuple[int, int]) -> Iterator[int]:
        """Yield the epoch numbers from the job's current epoch up to `count`, then wait for the end of training.

        `begins_at` is where a new job starts: an epoch, and how many of its samples are already read.
        """
        session, steps, position = self._session, self._steps, self._position
        if not steps.started:
            session.prepared.close()
            sharding_checks.check_setup(session.setting.spec, session.mesh, session.prepared, session.carried.names)
            session.carried.holds_results = session.carried.name in session.prepared.internal
            steps.start(self._guard.remember)
            if (sliced := self._batch_loop.context.sliced) is not None:
                sliced.start()
        if session.joins():
            try:
                steps.join()
            except Ended:
                return
        if any(begins_at):
            steps.begin_at(*begins_at)
        position.epoch = steps.cursor.epoch
        position.in_epochs = True
        try:
            while position.epoch < count and position.continues():
                position.begin_epoch()
                steps.epoch.begin(position.epoch)
                steps.preinstall_state()
                session.tell_epoch(position.epoch)
                seed_all(epoch_seed(session.seed, position.epoch), session.generator)
                yield position.epoch
                self._guard.check()
                if position.is_exhausted or not position.is_over:
                    position.epoch = max(position.epoch + 1, steps.cursor.epoch)
                    position.is_exhausted = True  # the epoch is over, even if its batches were left early
        except GeneratorExit:
            position.in_epochs = False
            self._leave_early()
            raise
        position.in_epochs = False
        self._end()

    def _leave_early(self) -> None:
        """Handle a `break`, `return` or exception that has left the loop; Python does not reveal which.

        After an exception the process usually ends. Otherwise training is over, and the script's next call to orch, or
        its end, waits for the other members.
        """
        position = self._position
        if self._guard.fault is not None or self._session.failed or self._steps.history.training is None:
            return
        position.epoch += position.is_exhausted
        is_complete = position.reached_max_steps or position.epoch >= (position.max_epochs or 0)
        position.left_because = position.left_because or ("steps" if is_complete else "left")
        self._guard.pending_end = self._end

    def _end(self) -> None:
        """Wait until the end of training is committed. Later calls return at once."""
        if self.ended:
            return
        steps, position = self._steps, self._position
        why, position.left_because = position.left_because or "steps", ""
        self.ended, self._guard.pending_end = True, None
        if position.loader is not None:
            position.loader.close()
        if steps.applied is None or steps.history.training is None:
            raise self._guard.wrong(
                "training has ended before its first step: loop over run.batches() inside run.epochs()"
            )
        self._batch_loop.batch = None
        steps.end(why, position.resume_cursor())
        self._session.finished()
