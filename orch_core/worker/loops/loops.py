"""A training script's loops: ``run.epochs``, ``run.batches`` and the inner loop over a batch.

Misuse of the loops is found here, and raises a LoopError that says what to do. If the script swallows an error, its
next call raises it again, because this worker's weights would differ from everybody else's.

A *cursor* says where the script is in its loops: the epoch, a number of its samples, and the trip through the batch
that comes after them. The script decides what comes next: data sets may change, loops may be left, and a batch may be
gone through again. So it follows from no number. Members compare theirs in every step. Within a
loop a batch is named by its *start*: how many of the loop's samples come before it.

A worker that joins a running job follows from ``epochs()`` on, not only from ``batches()``: it must know which epoch to
yield. It installs the state when ``batches()`` first yields: code before that cannot disturb it. Where epochs are
*irregular* it waits until one begins, and installs the state before that code, too.

Epochs are irregular once one was left by `break`, one batch had more steps than another, or the data were new in each
epoch. A worker that begins in the middle of such an epoch would read other data than the members, or count wrong.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import torch
from torch.utils.data import IterableDataset

from orch_core import failpoints
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_core.local.journal import OPTIMIZER, SYNC
from orch_core.protocol.worker.stepper import REHEARSED
from orch_core.worker.data.loader import Loader
from orch_core.worker.diagnostics.partial_values import PartialValues
from orch_core.worker.diagnostics.reproducibility import OTHER_DATA
from orch_core.worker.loops.evaluation import Evaluation
from orch_core.worker.loops.iterables import Batch, Batches, Epochs
from orch_core.worker.loops.iterations import Iterations
from orch_core.worker.loops.passes import Passes, PassReport
from orch_core.worker.resume.partial_epoch import PartlyRead, next_start, why_anew, why_other_kind
from orch_core.worker.seeds import after_seed, epoch_seed, seed_all, step_seed
from orch_core.worker.state.prepared import NamedBuffer
from orch_core.worker.state.variables import LoopVariables
from orch_core.worker.step.stopwatch import LOSS, Stopwatch
from orch_core.worker.streams.loader import StreamLoader
from orch_core.worker.view.thread_bridge import Ended

if TYPE_CHECKING:
    from orch_core.worker.session import Session

AnyLoader: TypeAlias = Loader | StreamLoader

SUM = "run.sum()"  # among what an epoch's evaluations have come to
MOST_EPOCHS = 2**31  # where the number of steps ends training

ONE_TRAINING = "a job is one training; start another job for each further one, such as a fold of a cross-validation"
LEFT_EARLY = (
    "the inner loop was left early (by break, return, an exception or next()): it must run to its end, because only "
    "then .grad holds the mean gradient; use `continue` to skip a bad batch, and run.stop() to end training"
)


class Loops:
    """The script's position in its loops, and the checks of how it uses them."""

    def __init__(self, session: "Session") -> None:
        self._session = session
        self.steps = session.steps
        self.seed = session.seed
        self.generator = session.generator
        self._count: int | None = None  # epochs
        self._limit: int | None = None  # steps
        self._begins_at = 0, 0  # a new job: an epoch, and samples of it
        self._loader: AnyLoader | None = None
        self._fault: BaseException | None = None
        self.in_epochs = False
        self._in_batches = False
        self._evaluates = False
        self._batch: Batch | None = None  # yielded, and its outer body is not over
        self._newest: Batch | None = None  # the same, also when the script has left it by an exception
        self._in_inner = False
        self._inner_done = False
        self._is_told = True  # what the newest step came to
        self._turn = 0  # loops over batches() that have begun in this epoch
        self._repeats = False  # epochs have several
        self._resumed: PartlyRead | None = None  # the epoch in which the job has begun, until the script is there
        self._samples = 0  # in them, also in those that were left early
        self._first = 0  # of these before the present loop
        self._whole = False  # the newest loop has gone through all of its batches
        self._next = 0  # the start of the batch after the newest one that is done
        self._left = ""  # why the loops were left, until the script has waited for the end
        self._ended = False
        self._pass: PassReport | None = None  # the script is in one
        self._samples_read = 0  # by this worker, in the open step
        self._learnt = False  # a pass of this worker has had a gradient
        self._watch = Stopwatch()
        self.epoch = 0
        self.warns_of_partial_values = True  # False where a framework adapter merges such values itself
        self.partial_values = PartialValues(self)

    # ---------------------------------------------------------------- faults

    def wrong(self, sentence: str) -> LoopError:
        """A LoopError that the next call raises again if the script swallows it; the earlier one, if there was one."""
        first = self.remember(LoopError(sentence))
        return first if isinstance(first, LoopError) else LoopError(sentence)

    def remember(self, error: BaseException) -> Any:
        """The first error is the cause of the later ones, so it is the one to raise."""
        if self._fault is None:
            self._fault = error
        return self._fault

    def check(self) -> None:
        """Raise again what the script has swallowed, and wait for the end of training if the loops were left.

        It does not wait in an exception's handler or `finally`: this script may be about to fail, while the others
        train on and wait for it.
        """
        if self._fault is not None:
            raise self._fault
        if self._left and sys.exc_info()[1] is None:
            self._end()

    @property
    def ended(self) -> bool:
        return self._ended

    @property
    def fault(self) -> BaseException | None:
        return self._fault

    @property
    def where(self) -> tuple[GlobalStep | None, Shard | None, tuple[int, ...]]:
        """Step, shard and sample indices, for the report of an exception."""
        batch = self._newest if self._session.failed else self._batch
        step = batch.step if batch is not None else None
        return (step, None, ()) if self._pass is None else (step, self._pass.shard, tuple(self._pass.samples))

    @property
    def learnt_nothing(self) -> bool:
        """The script has looped over a batch without a backward: perhaps it has used the batch itself as data."""
        return self._newest is not None and self.steps.work.passes > 0 and not self._learnt

    @property
    def ran_no_pass(self) -> bool:
        """The script is in the outer body of a step in which this worker had no shard to compute."""
        return self._newest is not None and self._inner_done and not self.steps.work.passes

    # ---------------------------------------------------------------- epochs

    def make_epochs(self, count: int | None, steps: int | None, start: int = 0, samples_read: int = 0) -> Epochs:
        self.check()
        if (count is None) == (steps is None):
            raise ConfigurationError("run.epochs(): give the number of epochs, or steps=N to train for N steps")
        number = count if count is not None else steps
        if type(number) is not int or number < 0:
            what = "epochs" if count is not None else "steps"
            raise ConfigurationError(f"run.epochs({number!r}): give the number of {what}, 0 or more")
        begins_at = _whole("start", start), _whole("samples_read", samples_read)
        if self._count is not None:
            raise self.wrong(f"run.epochs() was called twice: {ONE_TRAINING}")
        self._count, self._limit = (count if count is not None else MOST_EPOCHS), steps
        self._begins_at = begins_at
        return Epochs(self, self._count)

    def epochs(self, count: int) -> Iterator[int]:
        steps = self.steps
        if not steps.started:
            steps.start(self.remember)
        if self._session.joins():
            try:
                steps.join()
            except Ended:
                return
        if any(self._begins_at):
            steps.begin_at(*self._begins_at)
        self.epoch = steps.cursor.epoch
        self.in_epochs = True
        try:
            while self.epoch < count and self._is_going_on():
                self._samples, self._turn, self._whole, self._first, self._next = 0, 0, False, 0, 0
                steps.epoch.begin(self.epoch)
                steps.show_state()
                self._session.tell_epoch(self.epoch)
                seed_all(epoch_seed(self._session.seed, self.epoch), self.generator)
                yield self.epoch
                self.check()
                if self._whole or not self._is_through:
                    self.epoch = max(self.epoch + 1, steps.cursor.epoch)
                    self._whole = True  # the epoch is over, also if its batches were left early
        except GeneratorExit:
            self.in_epochs = False
            self._leave()
            raise
        self.in_epochs = False
        self._end()

    @property
    def _is_through(self) -> bool:
        reached = self._limit is not None and self.steps.made >= self._limit
        return bool(reached or self.steps.over or self._left)

    def _is_going_on(self) -> bool:
        """Whether there is another step. If the script has called run.stop(), it waits until the other workers have
        answered."""
        return not (self._is_through or (self.steps.stop_wanted and self.steps.stops_here()))

    def _leave(self) -> None:
        """The loop over epochs was left by `break`, `return` or an exception.

        Python does not say which. After an exception the process usually ends. Otherwise training is over, and the
        script's next call to orch, or its end, waits for the other members.
        """
        if self._fault is not None or self._session.failed or self.steps.history.training is None:
            return
        self.epoch += self._whole
        reached = self._limit is not None and self.steps.made >= self._limit  # a `break` after the last step
        self._left = self._left or ("steps" if reached or self.epoch >= (self._count or 0) else "left")

    def settle(self) -> None:
        """The script has come to its end without an exception."""
        self.check()
        if self._in_inner and not self._inner_done:
            raise self.wrong(LEFT_EARLY)

    def _end(self) -> None:
        """Wait until the end of training is committed. Later calls return at once."""
        if self._ended:
            return
        why, self._left = self._left or "steps", ""
        self._ended = True
        if self._loader is not None:
            self._loader.close()
        if self.steps.applied is None or self.steps.history.training is None:
            raise self.wrong("training has ended before its first step: loop over run.batches() inside run.epochs()")
        self._batch = None
        self.steps.end(why, self._last_cursor())
        self._session.finished()

    def _last_cursor(self) -> Cursor:
        """Where a job that is resumed goes on."""
        if self._whole:
            return self.steps.cursor.entrance(self.epoch)
        if self.steps.epoch.is_told:  # no step was made since the job was resumed
            return self.steps.cursor
        return self._cursor(self._next)

    # ---------------------------------------------------------------- batches

    def make_batches(self, dataset: Any, batch_size: int, **options: Any) -> Batches:
        """`options`: as :class:`Loader` has them."""
        self.check()
        if self._ended:
            raise self.wrong("run.batches() after the end of training: there are no more steps to run")
        return Batches(self, self.make_loader(dataset, batch_size, **options))

    def batches(self, loader: AnyLoader, call: str = "run.batches()") -> Iterator[Batch]:
        """`call`: what the script loops over."""
        self.check()
        if not self.in_epochs:
            raise self.wrong(f"{call} outside of run.epochs(): loop over it inside `for epoch in run.epochs(n):`")
        if self._in_batches:
            raise self.wrong(f"two loops over {call} are open at once: combine the data sets into one")
        self._in_batches = True
        self.steps.gradients.is_ordinary = call == "run.loader()"
        return self._batches(loader)

    def _batches(self, loader: AnyLoader) -> Iterator[Batch]:
        steps, before = self.steps, self._loader
        if self._turn and not self._whole and self._is_through:  # training has ended in the loop before
            self._in_batches = False
            return
        self._watch_for_changes(loader, before)
        loader.begin(self.epoch, self._turn, before)
        self._loader, self._turn = loader, self._turn + 1
        order = loader.order
        self._first, self._samples = self._samples, self._samples + order.span
        if steps.history.training is None or steps.applied is None:
            self._session.get_ready(self._training(loader))
        if steps.applied is None:
            steps.join()  # the job began while this worker was starting: only the state says which epoch it is in
        if steps.cursor.epoch <= self.epoch:
            self._resume(loader)
            steps.train(self._training(loader))
        self._next = self._start_of(steps.cursor)
        if self._resumed is not None and isinstance(loader, Loader) and order.batch(self._next):
            self._compare_data(loader, self._resumed)
        trains = self._turn > 1  # the script's code after an epoch expects that there was a step in it
        try:
            while order.batch(self._next) and (self._is_going_on() if trains else not self._is_through):
                trains = True
                step = self._begin(self._next)
                if step is None:
                    self._next = self._start_of(steps.cursor)
                    break
                self._batch = self._newest = Batch(self, step)
                self._inner_done = False
                steps.gradients.stepped = False
                yield self._batch
                self._outer_body_over()
                self._batch = self._newest = None
                if self._inner_done:
                    steps.leave_batch()
                else:
                    loader.go_past()
                self._next = self._after()
        except GeneratorExit:
            self._leave_batches(last=self.is_last_batch)
            raise
        self._in_batches, self._whole = False, not order.batch(self._next)
        if not self._is_later(steps.cursor):
            steps.leave_batches(self._cursor(self._next), whole=self._whole, over=self._is_through)
        seed_all(after_seed(self.seed, self.epoch, self._turn), self.generator)

    def _watch_for_changes(self, loader: AnyLoader, before: AnyLoader | None) -> None:
        """An epoch is irregular if a worker that joins in the middle of it would read other data, or count
        differently."""
        steps = self.steps
        if before is None:
            steps.history.irregular = steps.history.irregular or not loader.is_foreseeable
        elif not loader.reads_the_same_as(before):
            steps.history.irregular = True
        self._repeats = self._repeats or self._turn > 0

    def _training(self, loader: AnyLoader) -> Training:
        assert self._count is not None
        steps = self.steps
        extra, regular = 0, not (steps.history.irregular or steps.history.iterations > 1 or self._repeats)
        if isinstance(loader, StreamLoader):
            return Training(
                self._count, loader.length, loader.order.usual, loader.order.drop_last, regular, self._limit
            )
        order = loader.order
        if regular:
            left = order.count(self._start_of(steps.cursor)) + (self._count - self.epoch - 1) * len(order)
            extra = steps.made + left - self._count * len(order)
        return Training(self._count, len(order.samples), order.usual, order.drop_last, regular, self._limit, extra)

    def _resume(self, loader: AnyLoader) -> None:
        """If the job has begun with a checkpoint from within this epoch, find out where that is in this loop."""

        def find(left: PartlyRead) -> int | str:
            stream = self.steps.history.stream
            was_stream = stream is not None and stream.epoch == left.cursor.epoch
            if stream is not None and was_stream and isinstance(loader, StreamLoader):
                return max(left.cursor.offset, stream.turn * loader.order.span + stream.read)  # more after a `break`
            if was_stream or isinstance(loader, StreamLoader):
                return why_other_kind(left, was_stream=was_stream)
            order = loader.order_of(self.epoch, left.turn)
            start = next_start(order, loader.sampling, left)
            if start is None:
                return why_anew(order, left)
            self._resumed = left
            return left.turn * len(order.samples) + start

        self.steps.find_start(self.epoch, find)

    def _compare_data(self, loader: Loader, left: PartlyRead) -> None:
        """Read a part of the last batch before the stop again. If that is something else now, the script has made its
        data from what the checkpoint lacks, and this epoch does not end as it would have ended."""
        self._resumed, decision = None, left.decision
        if decision is None or not decision.taste or (before := decision.parts[0].cursor) is None:
            return
        start = before.offset - self._first
        is_there = before.epoch == self.epoch and start >= 0 and len(loader.order.batch(start)) == before.size
        if is_there and not loader.tastes(start, decision.shards, REHEARSED) & {0, decision.taste}:
            self.steps.exactness.found = OTHER_DATA

    def _start_of(self, cursor: Cursor) -> int:
        """Where in the present loop the script continues; the loop's end if it continues after this loop."""
        assert self._loader is not None
        end = self._loader.order.span
        if cursor.epoch != self.epoch:
            return 0 if cursor.epoch < self.epoch else end
        return min(max(0, cursor.offset - self._first), end)

    def _is_later(self, cursor: Cursor) -> bool:
        """Whether its batch belongs to a later loop than the present one."""
        return cursor.epoch > self.epoch or (
            cursor.epoch == self.epoch and cursor.size > 0 and cursor.offset >= self._samples
        )

    def _after(self) -> int:
        """Where the batch begins that comes after the present one."""
        assert self._loader is not None
        return self._loader.order.batch(self._start_of(self.steps.cursor)).stop

    def _cursor(self, start: int, trip: int = 0) -> Cursor:
        """Of the batch that begins there in the present loop."""
        assert self._loader is not None
        order = self._loader.order
        return self.steps.cursor.at(
            epoch=self.epoch,
            batch=order.number(start),
            trip=trip,
            reads=order.checksum,
            offset=self._first + start,
            size=len(order.batch(start)),
        )

    def _begin(self, start: int, trip: int = 0) -> GlobalStep | None:
        """The next step, which goes through the batch that begins there. None: there is none in this epoch."""
        loader = self._loader
        if not self._open(start, trip):
            return None
        while isinstance(loader, StreamLoader) and not trip and (nearer := loader.prepare(self.start)) is not None:
            self.steps.history.cursor = self._cursor(nearer)
            if not (loader.order.batch(nearer) and self._open(nearer)):
                return None
        self._watch.begin(self.steps.made)
        self.load_ahead()
        return self.steps.made

    def _open(self, start: int, trip: int = 0) -> bool:
        """False: training is over, or a state has arrived from after this loop."""
        assert self._loader is not None
        steps, cursor = self.steps, self._cursor(start, trip)
        if steps.begin(cursor, last=self._loader.order.is_last(start)) is None or self._is_later(steps.cursor):
            return False
        if steps.cursor is not cursor:  # a state has arrived: compare what this script reads there with the others
            steps.epoch.begin_step()
            steps.history.cursor = self._cursor(self.start, steps.cursor.trip)
        return True

    def load_ahead(self) -> None:
        """Loader processes may begin with what comes after the present pass."""
        if isinstance(self._loader, Loader) and self._loader.ahead:
            self._loader.expect(self._ahead(self._loader), self.steps.cursor.shards)

    def _ahead(self, loader: Loader) -> list[tuple[int, Shard]]:
        """What this worker will read next, as far as it is known."""
        wanted: list[tuple[int, Shard]] = []
        cursor, step = self.steps.cursor, self.steps.next_step
        start = self._start_of(cursor)
        while len(wanted) < loader.ahead and (batch := loader.order.batch(start)):
            cuts = loader.cuts(start, cursor.shards)
            mine = [shard for shard in self.steps.shards_wanted(step) if cuts[shard] < cuts[shard + 1]]
            if not mine and (wanted or step > self.steps.next_step):
                break
            wanted += [(start, shard) for shard in mine]
            step, start = Step(step + 1), batch.stop
        return wanted[: loader.ahead]

    def _outer_body_over(self) -> None:
        """The script asks for the next batch, or goes through this one again."""
        batch = self._batch
        assert batch is not None
        self.check()
        if self._in_inner:
            raise self.wrong(LEFT_EARLY)
        if self._inner_done:
            self._tell_step()
            failpoints.reach("outer-body", batch.step)
        elif self.steps.gradients.stepped:
            raise self.wrong(
                f"step {batch.step} ended without its inner loop: put forward and backward into `for ... in batch:`"
            )
        elif isinstance(self._loader, Loader):  # a stream may have no next epoch for which new workers could wait
            self.steps.history.irregular = True  # a batch that was only skipped is no step: the next one is

    def _tell_step(self) -> None:
        """The step's outer body is over."""
        if self._is_told:
            return
        steps, self._is_told = self.steps, True
        steps.outer_body_over()
        self._watch.tell(
            leads=bool(steps.is_first),
            logged=steps.history.means | steps.history.outer,
            samples=self._samples_read,
            bytes_sent=steps.work.bytes_sent,
            pass_s=steps.cost / 1e6,
            waits=steps.work.waits,
        )

    def _leave_batches(self, *, last: bool) -> None:
        """The loop over batches was left, and with it the outer body of its last step: the next epoch begins."""
        self._in_batches = False
        if self._in_inner:
            self.wrong(LEFT_EARLY)
            return
        if self._inner_done:
            self._tell_step()
        self._whole = last and self._inner_done
        if self._whole:
            self.steps.leave_batch()
        elif not (isinstance(self._loader, StreamLoader) and self._inner_done and self._is_through):
            self.steps.history.irregular = True
        self._batch = None

    # ---------------------------------------------------------------- passes

    def passes(self, batch: Batch) -> Iterator[Any]:
        """The script's inner loop."""
        self.enter(batch)
        self.partial_values.check_loop("run.batches()")
        passes = self.passes_of(batch)
        try:
            for shard in passes.run_step():
                data = passes.begin(shard)
                with passes.watched(data):
                    yield data
                passes.end()
            passes.advance_loader()
        except GeneratorExit:
            self.steps.gradients.leave_pass()
            self.steps.carried.leave()
            self.wrong(LEFT_EARLY)
            raise
        except BaseException as error:
            self.remember(error)
            raise
        self.leave(passes)

    def enter(self, batch: Batch) -> None:
        """The inner loop begins."""
        self.check()
        if batch is not self._batch:
            raise self.wrong(
                "a batch was looped over after its step: loop over it directly in the loop over run.batches()"
            )
        if self._in_inner:
            raise self.wrong(LEFT_EARLY)
        if self._inner_done:
            self._go_through_again(batch)
        self._in_inner, self._inner_done = True, False
        self.steps.enter()
        self._watch.enter(SYNC)

    @property
    def start(self) -> int:
        """Where the open batch begins in the present loop."""
        return self._start_of(self.steps.cursor)

    @property
    def is_last_batch(self) -> bool:
        """Of the present loop."""
        return self._loader is not None and self._loader.order.is_last(self.start)

    def passes_of(self, batch: Batch) -> Passes:
        assert self._loader is not None
        return Passes(self, self._loader, self._watch, batch.step, self.start)

    def leave(self, passes: Passes) -> None:
        """The inner loop is over, and the outer body begins."""
        self._in_inner, self._inner_done, self._is_told = False, True, False
        self._session.note(None)
        self._watch.enter(OPTIMIZER)
        self._samples_read, self._learnt = passes.read, self._learnt or passes.learnt
        seed_all(step_seed(self.seed, passes.step), self.generator)

    def _go_through_again(self, batch: Batch) -> None:
        """Another trip through the batch is a step of its own."""
        self._outer_body_over()
        cursor = self.steps.cursor
        step = self._begin(self._start_of(cursor), cursor.trip)
        assert step is not None, "training ends between two batches only"
        batch.step = step

    def begin_pass(self, shard: Shard, samples: Sequence[Any]) -> PassReport:
        self._pass = PassReport(shard, [sample for sample in samples if type(sample) is int])
        self._session.note(self.steps.made, shard, self._pass.samples)
        return self._pass

    def end_pass(self) -> None:
        self.partial_values.end_pass()
        self._pass = None

    # ---------------------------------------------------------------- ordinary loops

    @property
    def models(self) -> Sequence[torch.nn.Module]:
        return self._session.prepared.models

    @property
    def buffers(self) -> Sequence[NamedBuffer]:
        return self._session.prepared.buffers

    @property
    def variables(self) -> LoopVariables:
        return self._session.variables

    def make_loader(self, dataset: Any, batch_size: int, **options: Any) -> AnyLoader:
        """`options`: as :class:`Loader` has them."""
        options |= {"seed": self.seed, "device": self._session.device}
        if isinstance(dataset, IterableDataset):
            return StreamLoader(dataset, batch_size, steps=self.steps, has_batch_norm=self._has_batch_norm, **options)
        return Loader(dataset, batch_size, **options)

    def _has_batch_norm(self) -> bool:
        return any(buffer.name.endswith("running_mean") for buffer in self.buffers)

    def iterations(self, loader: AnyLoader) -> Iterations:
        """The script's loop over ``run.loader``."""
        setting = self._session.setting
        return Iterations(
            self, loader, shares=not setting.alone or self.steps.cursor.shards > 1 or bool(setting.spec.cuts)
        )

    def log_loss(self, loss: torch.Tensor | Sequence[torch.Tensor]) -> None:
        """In a pass: what it was, unless the script says so itself."""
        logged = {LOSS: 0.0} if self._pass is None else self._pass.logged
        if LOSS not in logged and isinstance(loss, torch.Tensor) and loss.numel() == 1:
            logged[LOSS] = float(loss.item()) / self._session.loss_scale

    # ---------------------------------------------------------------- evaluations

    def make_evaluation(self, dataset: Any, batch_size: int, **options: Any) -> Evaluation:
        self.check()
        loader = self.make_loader(dataset, batch_size, shuffle=False, **options)
        if isinstance(loader, StreamLoader):
            raise ConfigurationError(
                "run.evaluate() shares out numbered samples, and was given an IterableDataset: give it list(dataset), "
                "or loop over run.loader(dataset, ...) under torch.no_grad()"
            )
        return Evaluation(self, loader)

    def evaluate(self, evaluation: Evaluation) -> Iterator[Any]:
        self.check()
        if self._pass is not None or self._evaluates:
            raise self.wrong("run.evaluate() in a pass: call it in the outer body, or between two epochs")
        self._evaluates = True
        try:
            yield from evaluation.go_through()
        except GeneratorExit:
            self.wrong(
                "the loop over run.evaluate() was left early: all workers share it, so it must run to its end; to "
                "evaluate on fewer samples, give it a torch.utils.data.Subset"
            )
            raise
        except BaseException as error:
            self.remember(error)
            raise
        self._session.note(None)
        self._evaluates = False

    # ---------------------------------------------------------------- what the script says

    def means(self, step: GlobalStep) -> Mapping[str, float]:
        if self.steps.made != step + 1:
            if self.steps.made == step:
                raise self.wrong(f"batch.means before the end of step {step}'s inner loop: read it in the outer body")
            raise self.wrong("batch.means of an earlier step: read it in the outer body of its own step")
        return self.steps.history.means

    @property
    def part(self) -> range:
        """Of the open batch, which the present pass has."""
        self.check()
        if self._pass is None:
            raise self.wrong("batch.part outside of a pass: read it in the inner loop")
        return self._pass.part

    def log(self, values: Mapping[str, Any]) -> None:
        self.check()
        numbers = {name: _number(f"run.log({name}=...)", value) for name, value in values.items()}
        if self._pass is not None:
            self._pass.logged.update(numbers)
        elif self._batch is not None and self._inner_done:
            self.steps.history.outer.update(numbers)
        elif self._batch is not None:
            raise self.wrong("run.log() before the inner loop: log in the inner loop, or after it in the outer body")
        elif self.in_epochs and self.steps.applied is not None:  # between two loops over batches
            self.steps.history.outer.update(numbers)
            self.steps.outer_body_over(after_loop=True)
            self.steps.show_evaluated(numbers)

    def waits_for_others(self, call: str) -> bool:
        """Whether workers wait for each other here: not before the first step, nor after the last one."""
        self.check()
        if self._pass is not None:
            raise self.wrong(f"{call} in a pass: call it in the outer body, or between the loops over batches")
        steps = self.steps
        return self.in_epochs and steps.applied is not None and steps.applied >= 0 and not steps.over

    def check_between_steps(self, call: str) -> None:
        """Raise LoopError where it can have no result."""
        if not self.waits_for_others(call) and not (self.in_epochs and self.steps.over):
            is_late = self._count is not None and not self.in_epochs
            when = "after the end of training" if is_late else "before a first step"
            raise self.wrong(f"{call} {when}, where workers do not wait for each other: call it in run.epochs()")

    def sum(self, value: Any) -> float:
        """Over all workers."""
        number, steps = _number("run.sum()", value), self.steps
        self.check_between_steps("run.sum()")
        if steps.over:
            return math.nan  # the others may have gone on already
        if (known := steps.epoch.recall()) is None:
            known = {SUM: math.fsum(float(said) for said in steps.gather(repr(number)))}
            steps.epoch.remember(known)
        return float(known.get(SUM, math.nan))

    def weigh(self, value: Any) -> None:
        self.check()
        if self._pass is None:
            raise self.wrong("run.weigh() outside a pass: call it in the inner loop, once for each pass")
        weight = _number("run.weigh()", value)
        if not 0 <= weight < math.inf:
            raise self.wrong(f"run.weigh({weight}): give how many samples or tokens the loss averages over, 0 or more")
        self._pass.weight = weight


def _whole(name: str, value: Any) -> int:
    """Other trainers store their epoch as 3.0."""
    number = _number(f"run.epochs({name}=...)", value)
    if number < 0 or not number.is_integer():
        raise ConfigurationError(f"run.epochs({name}={value!r}): give a whole number, 0 or more")
    return int(value)


def _number(call: str, value: Any) -> float:
    try:
        return float(value.detach()) if isinstance(value, torch.Tensor) else float(value)
    except (TypeError, ValueError, RuntimeError) as error:
        shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
        raise ConfigurationError(
            f"{call} was given a {type(value).__name__}{shape}: give it one number, such as a tensor's mean"
        ) from error
