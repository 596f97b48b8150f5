"""The loop over ``run.epochs``, and the end of training.

A joiner starts to catch up in this loop, because it must know which epoch to yield. It loads the received training
state into the script's objects when ``run.batches`` yields its first batch. So the script's code at the top of the
epoch cannot alter that state.

In some jobs orch cannot predict an epoch's steps (see :mod:`orch_runtime.worker.loops.batch_loop`). A joiner then waits
for the next epoch, and additionally loads the state before the code at the top of that epoch runs.

If the job is stopped from outside, the script's next request for a batch or an epoch ends training, and raises
:class:`ScriptStopped`. So the script never takes half an epoch or half a training for a whole one.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress

from orch_core.contracts.errors import OrchError
from orch_runtime.worker.data.seeds import end_seed, epoch_seed, seed_all
from orch_runtime.worker.internals.loop_exit import is_breaking
from orch_runtime.worker.loops import sharding_checks
from orch_runtime.worker.loops.batch_loop import BatchLoop
from orch_runtime.worker.loops.loop_guard import ScriptStopped
from orch_runtime.worker.outputs.loop_points import Place
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.user_code.loadable_code import has_library_for_orch, may_mention
from orch_runtime.worker.view.control_bridge import Ended

#: What code must contain to get batches from orch, by itself or through a framework.
GETS_BATCHES = re.compile(r"""[."'](loader|batches)\b|accelerat|trainer|lightning|orch_adapters""", re.IGNORECASE)
USE_LOADER = "inside run.epochs(), loop over run.loader(dataset, batch_size=...) in place of a DataLoader"


class Epochs:
    """The iterable that ``run.epochs`` returns. It yields the numbers of the remaining epochs.

    It can be looped over only once. `begins_at` is a pair: the epoch in which a new job starts, and the number of
    samples to skip in that epoch. `observe` returns a context that lasts as long as the loop, for diagnostics.
    """

    def __init__(
        self,
        batch_loop: BatchLoop,
        count: int,
        begins_at: tuple[int, int],
        observe: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._observe = observe
        self._batch_loop = batch_loop
        self._context = batch_loop.context
        self._count = count
        self._begins_at = begins_at
        self._steps = self._context.steps
        self._guard = self._context.guard
        self._position = self._context.position
        self._iterated = False
        self._has_trained_alone = False

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        if self._iterated:
            raise self._guard.wrong("run.epochs() was looped over twice: a job has one loop over epochs")
        self._iterated = True
        return self._run()

    def _run(self) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, then wait for the end of training."""
        context = self._context
        steps = self._steps
        position = self._position
        if not steps.started:
            context.double_resume.end_setup()
            context.main_code.search_script()
            if position.is_own_loop:
                context.tracking.begin(sys._getframe(1))
            context.prepared.close()
            sharding_checks.check_setup(context.mesh, context.prepared, steps.carried.names)
            steps.carried.holds_results = steps.carried.name in context.prepared.internal
            steps.start(self._guard.remember)
            if context.sliced is not None:
                context.sliced.start()
        observation = self._observe()  # takes some milliseconds, for which the members should not have to wait
        if context.reporter.joins():
            try:
                steps.starting_point.join()
            except Ended:
                if steps.is_stopped_from_outside:
                    raise ScriptStopped from None
                return
        self._batch_loop.end_if_stopped = lambda: self._end_if_stopped(is_in_epoch=True)
        context.double_resume.check_epochs(self._count, position.max_steps)
        if any(self._begins_at):
            steps.starting_point.begin_at(*self._begins_at)
        position.epoch = steps.cursor.epoch
        position.in_epochs = True
        observers = ExitStack()
        observers.enter_context(observation)
        try:
            while position.epoch < (position.max_epochs or 0) and position.continues():
                position.begin_epoch()
                steps.epoch.begin(position.epoch)
                if position.preinstalls:
                    steps.starting_point.preinstall_state()
                context.tracking.begin_epoch(is_repeated=steps.starting_point.has_waiting_state)
                if position.is_own_loop:
                    steps.starting_point.settle_first_rates()
                context.reporter.tell_epoch(position.epoch)
                context.main_code.reach(Place.EPOCH)
                context.main_code.arrive()
                seed_all(epoch_seed(context.seed.value, position.epoch), context.generator)
                yield position.epoch
                self._guard.check()
                context.tracking.stand_between_epochs(sys._getframe(1))
                context.double_resume.check_epoch_end(position.epoch)
                self._check_for_own_loader()
                if position.is_exhausted or not position.is_over:
                    position.epoch = max(position.epoch + 1, steps.cursor.epoch)
                    position.is_exhausted = True  # the epoch is over, even if its batches were left early
        except GeneratorExit:
            is_deliberate = is_breaking(sys._getframe().f_back)
            if position.is_exhausted and is_deliberate:
                context.tracking.stand_between_epochs(sys._getframe(1))
            position.in_epochs = False
            self._leave_early()
            if is_deliberate and position.is_own_loop and not self._batch_loop.is_open:
                # The last checkpoint must precede the code after the loop, which may load other weights.
                with suppress(OrchError):  # the script's next call to orch raises it
                    self._guard.end_if_pending()
            if is_deliberate:
                self._seed_end()
            raise
        finally:
            observers.close()
        self._end_if_stopped(is_in_epoch=False)
        position.in_epochs = False
        self._end()
        context.tracking.check_arrival()
        self._seed_end()

    def _seed_end(self) -> None:
        if self._position.is_own_loop:  # an adapter knows better where its framework's training ends
            seed_all(end_seed(self._context.seed.value), self._context.generator)

    def _end_if_stopped(self, *, is_in_epoch: bool) -> None:
        """End training and raise ScriptStopped, if the job was stopped from outside before training was complete."""
        position = self._position
        is_complete = position.reached_max_steps or position.epoch >= (position.max_epochs or 0)
        if is_complete or not self._steps.ending.ends_script():
            return
        if is_in_epoch and position.is_exhausted:
            position.epoch += 1  # for the summary, which counts the epochs whose batches are done
        position.in_epochs = False
        position.is_stopped = True
        self._end()
        raise ScriptStopped

    def _check_for_own_loader(self) -> None:
        """Warn or fail if the script has trained for a whole epoch on batches that did not come from orch.

        That epoch may be a deliberate warm-up, so normally this only warns. It raises LoopError if the user's code
        contains no call that could get batches from orch. Such a job would otherwise fail only after its last epoch.
        """
        steps = self._steps
        has_batches = steps.history.training is not None or self._position.loader is not None
        if has_batches or self._has_trained_alone or not steps.gradients.stepped:
            return
        self._has_trained_alone = True
        problem = f"epoch {self._position.epoch} has trained without orch, so every worker has computed all of it"
        if not (may_mention(GETS_BATCHES) or has_library_for_orch()):
            raise self._guard.wrong(f"{problem}: {USE_LOADER}")
        result_warnings.warn(f"{problem}: {USE_LOADER}")

    def _leave_early(self) -> None:
        """Record that the script has left its loop over epochs early, which ends training.

        This does not wait for the other members yet, because the cause may be an exception, after which the process
        usually exits. At the latest, the wait happens when the script next calls orch, or ends normally.
        """
        position = self._position
        has_failed = self._guard.fault is not None or self._guard.has_failed
        if has_failed or position.has_ended or self._steps.history.training is None:
            return
        position.epoch += position.is_exhausted
        is_complete = position.reached_max_steps or position.epoch >= (position.max_epochs or 0)
        position.left_because = position.left_because or ("steps" if is_complete else "left")
        self._guard.pending_end = self._end

    def _end(self) -> None:
        """Wait until the coordinators have committed the end of training. Later calls return at once."""
        if self._position.has_ended:
            return
        steps = self._steps
        position = self._position
        why = position.left_because or "steps"
        position.left_because = ""
        position.has_ended = True
        self._guard.pending_end = None
        if position.loader is not None:
            position.loader.close()
        if steps.applied is None or steps.history.training is None:
            raise self._guard.wrong(f"training has ended before its first step: {USE_LOADER}")
        self._batch_loop.batch = None
        self._context.main_code.reach(Place.END)
        self._context.main_code.arrive()
        steps.end(why, position.resume_cursor(), self._context.main_code.before_end)
        steps.epoch.end()
        self._context.reporter.finished(steps.resumed_at)
