"""Carries out the tasks that the :class:`Stepper` gives to the script's thread, with tensors and links.

::

    begin()                 everything that belongs between two steps; opens step s where the loop over a batch begins
      enter()               the script's inner loop
      next_pass() ... end_pass()      for each shard that is dealt to this worker
      next_pass() -> None             s is applied, and `.grad` holds the mean
    ...                     the outer body
    begin_evaluation()      an exchange that is no step: next_pass() ... end_evaluated() for each shard, as above
    update()                the same, when an optimizer has updated parameters that have owners
    end()                   the loops are over: serve the state until the end of the job is committed

What happens next is decided in :mod:`orch_core.protocol.worker.stepper`, never here. What a task does is in three files beside
this one: `held_state.py` for State(s), `links.py` for the members of the view, `step_end.py` for a step's results.
"""

import logging
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.cluster_state import Finished, Training
from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import GlobalStep, Shard, Step, slot_and_incarnation
from orch_core.contracts.job import JobSpec
from orch_core.dataplane.reduce.rounds import CursorMismatch
from orch_core.dataplane.step.reducer import GradientReducer
from orch_core.dataplane.wire.group import WAIT_NS, WAITS_LIMIT
from orch_core.protocol.checkpoint.parts import alone
from orch_core.protocol.worker.stepper import (
    ApplyBeside,
    EnterView,
    Fetch,
    Give,
    LookBack,
    MoveState,
    Open,
    Over,
    Pass,
    Reduce,
    Restore,
    SaveAlone,
    Stepper,
    Take,
    TakeBeside,
    Task,
)
from orch_core.worker import accelerator
from orch_core.worker.checkpoint.writer import Checkpoints
from orch_core.worker.diagnostics.reproducibility import is_watched
from orch_core.worker.resume.initial_options import options_of
from orch_core.worker.resume.partial_epoch import PartlyRead
from orch_core.worker.sharded_optimizer.owners import Owners
from orch_core.worker.state.capture import Start, capture, weights_sha256
from orch_core.worker.state.carried import CarriedValues
from orch_core.worker.state.history import History
from orch_core.worker.state.prepared import Prepared
from orch_core.worker.step.gradients import Gradients
from orch_core.worker.step.held_state import HeldState
from orch_core.worker.step.links import Links
from orch_core.worker.step.logged_totals import Totals
from orch_core.worker.step.step_end import StepEnd
from orch_core.worker.step.step_work import Work
from orch_core.worker.view.thread_bridge import ControlBridge, Ended

LOOK_S = 0.02  # whether the last checkpoint is whole
NOT_DETERMINISTIC = "the sync strategy is not deterministic"
KERNELS_VARY = "an accelerator's kernels may add in another order each time: see docs/gpus.md"

logger = logging.getLogger(__name__)


class StepDriver:
    """One per job and worker. All methods belong to the script's thread."""

    gradients: Gradients  # it and what ends a step are there once the prepared objects are fixed
    _end: StepEnd

    def __init__(
        self,
        spec: JobSpec,
        bridge: ControlBridge,
        prepared: Prepared,
        make_engine: Callable[[], GradientReducer],
        checkpoints: Checkpoints,
        carried: CarriedValues,
    ) -> None:
        self._spec = spec
        self._bridge = bridge
        self._prepared = prepared
        self._make_engine = make_engine
        self._checkpoints = checkpoints
        with bridge as stepper:
            self._stepper: Stepper = stepper  # read without the lock: only this thread moves it on
        self._state = HeldState(spec, bridge, stepper, prepared, checkpoints, carried)
        self._links = Links(bridge, stepper)
        self.carried = carried
        self.exactness, self.epoch = self._state.exactness, self._state.epoch
        self.work = Work()
        self.started = False
        self.stop_wanted = False

    @property
    def history(self) -> History:
        return self._state.history

    @property
    def cursor(self) -> Cursor:
        """Of the next step, or the open one."""
        return self._state.cursor

    @property
    def made(self) -> GlobalStep:
        """Steps of the script before the open or the next one."""
        return self._state.made

    @property
    def resumed_at(self) -> GlobalStep:
        """How many had been made when this worker began with a checkpoint."""
        return self._state.resumed_at

    @property
    def applied(self) -> Step | None:
        return self._stepper.applied

    @property
    def next_step(self) -> Step:
        return self._stepper.next_step

    @property
    def learnt(self) -> bool:
        """Some shard of the step that was applied last had a gradient."""
        decision = self._state.engine.decision
        return decision is not None and bool(decision.presence)

    @property
    def over(self) -> str:
        """Why there are no more steps; "" if there are."""
        return self._stepper.over

    @property
    def cost(self) -> int:
        """Of one of this worker's passes, in microseconds. 0: not known."""
        return self._stepper.pass_us

    @property
    def members(self) -> int:
        """How many the view has."""
        return 1 if self._stepper.plan is None else len(self._stepper.plan.view.members)

    @property
    def has_main(self) -> bool:
        """Whether the main worker is a member of the present view."""
        plan = self._stepper.plan
        return plan is not None and any(slot_and_incarnation(worker)[0] == "w0" for worker in plan.view.workers)

    @property
    def is_first(self) -> bool | None:
        """Whether this worker is the view's lowest member; None before there is a view."""
        return self._links.is_first

    def start(self, complain: Callable[[Any], Any]) -> None:
        """From now on the prepared objects are fixed. Raises ConfigurationError."""
        prepared, state, bridge = self._prepared, self._state, self._bridge
        prepared.close()
        engine = state.engine = self._make_engine()
        self.started = True
        self.carried.cut(engine.shards)
        self.gradients = Gradients(prepared, complain)
        state.owners = Owners(engine.strategy, engine.name, prepared, bridge, self.update)
        self._end = StepEnd(
            self._spec, bridge, self._stepper, prepared, self.gradients, state, self._links, self._checkpoints
        )
        names = [*prepared.names, *(buffer.name for buffer in prepared.buffers)]
        self._checkpoints.start(names, models=prepared.layout(), options=options_of(prepared))
        capture(prepared, Start.of(prepared))  # raises now, rather than when the state has to be sent

    def train(self, training: Training) -> None:
        """A loop's numbers are known. Raises ConfigurationError if this worker joins a job with other numbers."""
        self._state.arrival.compare(training)
        self.history.training = training
        self._bridge.tell(training=training)

    def shards_wanted(self, step: Step) -> tuple[Shard, ...]:
        """What this worker has to load for `step`, as far as the present plan goes."""
        return self._stepper.missing(step)

    # ---------------------------------------------------------------- between two steps

    def join(self) -> None:
        """Wait for the state of a job that runs. Raises Ended."""
        self._run_between_steps(lambda: self.applied is not None)

    def begin_at(self, epoch: int, offset: int) -> None:
        """A new job begins in the middle: `offset` samples of this epoch were read before it. One that has a state
        knows where it stands."""
        if (self.applied is None or self.applied < 0) and not self.epoch.is_told:
            self.history.cursor = replace(self.cursor, epoch=epoch, offset=offset)

    @property
    def repeats(self) -> bool:
        """The script is on its way to the middle of an epoch, through code that the members, or the run before, have
        gone through already. Here it runs without their state."""
        return self.epoch.is_told and not self.cursor.is_epoch_start

    def show_state(self) -> None:
        """If a state has arrived, install it in the script's objects, because the script's code before the first batch
        may depend on it. Within the first epoch the script's own state is what that code had before."""
        if self.cursor.is_epoch_start or self.cursor.epoch:
            self._state.arrival.show(self._prepared, is_epoch_start=self.cursor.is_epoch_start)

    def stops_here(self) -> bool:
        """The script has called run.stop(): whether training ends with the step that was applied last. Otherwise it
        ends with the next one, in which another member is already."""
        if self.applied is None or self.applied < 0 or self._stepper.end_at is not None or self.epoch.is_told:
            return False
        self._bridge.tell_now(stops=self.applied)
        with self._bridge as stepper:
            stepper.begin(entrance=False, stops=True)
        task = self._run_between_steps()
        self._bridge.tell(stops=None)
        return isinstance(task, Over)

    def find_start(self, epoch: int, find: Callable[[PartlyRead], int | str]) -> None:
        """The job may have begun with a checkpoint from within this epoch. `find` returns how many of the epoch's
        samples come before its next batch, or why it begins anew."""
        arrival = self._state.arrival
        left, arrival.left = arrival.left, None
        if left is None or left.cursor.epoch < epoch:
            return
        if isinstance(found := find(left), int):
            self.history.cursor = replace(self.cursor, offset=found)
        else:
            self.history.cursor, arrival.anew = self.cursor.entrance(self.cursor.epoch), found
            self.history.stream = None
            self.epoch.begin_anew()

    def begin(self, cursor: Cursor, *, last: bool = False) -> GlobalStep | None:
        """Everything that belongs between two steps, up to the beginning of the next one at this place of the script.

        A state that arrives meanwhile changes that: see :attr:`cursor` afterwards. `last`: the epoch ends with this
        batch. None: there are no more steps.
        """
        state = self._state
        state.come_to(cursor)
        with self._bridge as stepper:
            stepper.held_back = stepper.held_back and not cursor.is_epoch_start
            stepper.begin(entrance=state.is_open_to_others, may_end=not cursor.trip)
        while isinstance(task := self._run_between_steps(), Open):
            step, results = task.step, task.results
            state.install()
            if results is None and not self._try_in_view(partial(state.owners.begin_step, step, self._links.group)):
                continue  # another view comes first
            self.work = Work(ends_epoch=last, theirs=None if results is None else results.parts[0].cursor)
            state.begin(step)
            self._bridge.clear_doing()
            return self.made
        state.install()
        return None

    def give_way(self, why: str) -> NoReturn:
        logger.warning("event=gives-way step=%d why=%r", self.next_step, why)
        self._bridge.give_way(why)

    def leave_batch(self) -> None:
        """The script asks for another one. If it goes through some batches more often than through others, it may
        count them by itself."""
        iterations, before = self.cursor.trip, self.history.iterations
        self.history.irregular = self.history.irregular or before not in (0, iterations)
        self.history.iterations = iterations

    def leave_batches(self, cursor: Cursor, *, whole: bool, over: bool) -> None:
        """``batches()`` yields no more, because no batch comes after this `cursor` (`whole`) or because training is
        `over`. The script's code after its loop has not run yet.

        A job that is resumed here runs that code then, so it must not be in what is saved: it would run twice. Where
        epochs are irregular a job can only be resumed at the beginning of one, after that code.
        """
        if self.applied is None or self.applied < 0:
            return
        self.epoch.leave_batches()
        self._state.leave_batches()  # a resumed job may go on here, without another batch
        if whole and self.history.irregular:
            return
        if over and (self.over or not whole):
            self._checkpoints.stop(self._stepper.ended_in, lambda: replace(self._state.snapshot(cursor), over=""))
            self._keep_last_state()
        elif not over:
            self._checkpoints.begin(self.next_step, lambda: self._state.snapshot(cursor), None)

    def _keep_last_state(self) -> None:
        """Until all of it is written: a member that dies now takes its part along, and another one writes that, too.
        Meanwhile a member that is a step behind may need something."""
        if self._checkpoints.needs_state():
            self._bridge.tell_now(doing="writing the last checkpoint")
            with self._bridge as stepper:
                stepper.serve()
            while self._checkpoints.needs_state():
                if (task := self._bridge.next_within(LOOK_S)) is not None:
                    self._try_in_view(partial(self._do, task))
            self._bridge.clear_doing()
        self._checkpoints.let_go()

    # ---------------------------------------------------------------- exchanges that are no steps of the script

    def begin_evaluation(self, reads: int, size: int) -> bool:
        """Evaluate other data together, in batches of `size`; :meth:`next_pass` says which shards. False: there is no
        other member, or it is not known where the members are."""
        if self.applied is None or self.over or self.epoch.is_told:
            return False
        self._begin_exchange(ExchangeKind.EVALUATION, reads, size)
        return True

    def update(self) -> None:
        """An optimizer was stepped: bring the parameters up to date that others have updated."""
        if self.applied is None or self.epoch.is_told:
            return  # what it has made is replaced when the first step begins
        self._begin_exchange(ExchangeKind.UPDATE, zlib.crc32(str(self._state.owners.touched).encode()))
        self._pass_nothing()

    def gather(self, said: str) -> Sequence[str]:
        """What the scripts of all members say at this place, `said` among it."""
        self._begin_exchange(ExchangeKind.GATHERING, 0)
        self.work.said = said
        self._pass_nothing()
        return self.work.gathered

    def survey(self, look: Callable[[Shard], None]) -> Sequence[str]:
        """What the readers of all members find in a stream. `look` is called for this member's shards."""
        self._begin_exchange(ExchangeKind.SURVEY, 0)
        self._pass_nothing(look)
        return self.work.gathered

    def _pass_nothing(self, look: Callable[[Shard], None] = lambda shard: None) -> None:
        """The exchange has no shards to compute."""
        for shard in self.run_step():
            look(shard)
            self.work.passes -= 1
            self._report(shard, Totals())

    def _begin_exchange(self, kind: ExchangeKind, reads: int, size: int = 0) -> None:
        before = self.cursor
        self.history.cursor = replace(before, epoch=self.epoch.number, trip=kind.value, reads=reads, size=size)
        with self._bridge as stepper:
            stepper.begin(entrance=False, may_end=False)
        task = self._run_between_steps()
        assert isinstance(task, Open), "training ends between two batches only"
        if task.results is not None and task.results.parts[0].cursor not in (None, self.cursor):
            self.give_way(f"it is at {self.cursor}, the members at {task.results.parts[0].cursor}")
        if kind is ExchangeKind.EVALUATION:
            self.work = Work()
            self._state.begin(task.step, sums=False)
        else:  # in a step's outer body, whose work goes on
            self._state.begin_exchange(task.step)
        self.work.before = before
        self._bridge.clear_doing()
        with self._bridge as stepper:
            stepper.enter(learns=False)

    def end_evaluated(self, shard: Shard, totals: Totals) -> None:
        """The script has gone through a shard of the evaluation."""
        self.restore_buffers()
        self._report(shard, totals)

    def _report(self, shard: Shard, totals: Totals) -> None:
        sums = {name: total for name, (total, _) in totals.rows.items()}
        self._state.engine.report(shard, sums, {name: weight for name, (_, weight) in totals.rows.items()})
        with self._bridge as stepper:
            stepper.passed(shard)

    @property
    def evaluated(self) -> Mapping[str, float]:
        """The means of the evaluation that has just ended."""
        return self.work.evaluated

    def remember(self, evaluated: Mapping[str, float]) -> None:
        """What this worker has found in an evaluation by itself."""
        self._state.remember(evaluated)

    def show_evaluated(self, values: Mapping[str, float]) -> None:
        """To people, beside what the steps log."""
        self._bridge.evaluated(values, self.made)

    # ---------------------------------------------------------------- in the inner loop

    def restore_buffers(self) -> None:
        """Every pass, also a repeated one, starts with the buffers as they were when the step began."""
        if self._prepared.buffers:
            self._state.engine.restore_buffers(self._prepared.buffer_tensors())

    def enter(self) -> None:
        """The script's inner loop begins. From here on the script cannot turn to another place."""
        if self.work.theirs not in (None, self.cursor):
            self.give_way(f"it is at {self.cursor}, the members at {self.work.theirs}")
        self.gradients.begin_step()
        with self._bridge as stepper:
            stepper.enter()

    def run_step(self, is_empty: Callable[[Shard], bool] = lambda shard: False) -> Iterator[Shard]:
        """Run the step that was entered: yield each shard to compute, then reduce, pass the barrier and apply.

        The caller computes each shard and reports it, with :meth:`end_pass` in a training step. Shards for which
        `is_empty` is true are not yielded and count as zeros. When the iteration ends, the step is applied; after a
        training step `.grad` holds the mean gradient.

        If the view ends at any point, the step continues in the next view. Finished passes are kept, the shards of
        lost members may be yielded here, and the reduction runs again.
        """
        end, reducer = self._end, self._state.engine
        while self._stepper.entered is not None:
            task, work = self._wait_for_task(), self.work
            try:
                match task:
                    # 1. Passes: one for each shard that is assigned to this worker.
                    case Pass(shard) if is_empty(shard):
                        self._contribute_zeros(task)
                    case Pass(shard):
                        work.task, work.began = task, time.perf_counter()
                        work.passes += 1
                        yield shard
                    case Reduce(_, assignment, me):
                        group, keep = self._links.group, self._state.wants_results
                        report = end.barrier_report(work, stop=self.stop_wanted)
                        sent_before = 0 if group is None else group.bytes_sent
                        # 2. Reduce the gradients with all members. 3. Exchange the reports in the barrier.
                        results = reducer.finish(
                            assignment, me, group, report, ended_in=end.view, summed=end.before_barrier, keep=keep
                        )
                        work.count_traffic(group, sent_before)
                        # 4. Apply: write the mean gradient to `.grad`, and advance the cursor.
                        end.apply_reduced(results, work, keep=keep)
                        del results  # if the view has ended, the sums must not stay in memory during further passes
                    # 5. Recovery: other members passed this step's barrier in a view that has ended since.
                    case Fetch():
                        end.apply_fetched(task, work)
                    # Enter a new view, transfer state, or on a joiner apply the results that a member has sent.
                    case _:
                        self._do(task)
            except ViewBroken as error:
                self._leave_view(error)

    def early(self, weight: Callable[[], float]) -> Callable[[int], None] | None:
        """Who wants to hear of each gradient of the pass that begins, to start rounds inside it."""
        engine, task = self._state.engine, self.work.task
        if not engine.overlap.is_wanted or task is None or task.rehearsal or is_watched(self.made):
            return None
        if (then := self._stepper.reduce_after(task.shard)) is None:
            return None
        return engine.begin_last_pass(task.shard, then.deal, then.index, self.cursor, self._prepared.parameters, weight)

    def end_pass(
        self,
        shard: Shard,
        grads: Sequence[Tensor | None],
        logged: dict[str, float],
        share: float = 1.0,
        weight: float | None = None,
    ) -> None:
        """`share`: how much the shard counts in the mean over all shards; 1 if it has as many samples as the others.
        `weight`: the same, if the script has weighed it.
        """
        assert self.work.task is not None
        if self.work.task.rehearsal:
            return
        buffers, carried = self._prepared.buffer_tensors(), partial(self.carried.sent, shard)
        self._state.engine.contribute(shard, grads, buffers, logged, share, weight, carried)
        with self._bridge as stepper:
            stepper.passed(shard, int(1e6 * (time.perf_counter() - self.work.began)))
        failpoints.reach("contributed", self._state.engine.step)

    def _contribute_zeros(self, task: Pass) -> None:
        """Contribute zeros for a shard without samples. No code of the script runs."""
        self.work.task, self.work.began, shard = task, time.perf_counter(), task.shard
        if task.rehearsal:
            return
        nothing = [None] * len(self._prepared.parameters)
        self._state.engine.contribute(shard, nothing, self._state.engine.start_buffers, {}, 0.0)
        with self._bridge as stepper:
            stepper.passed(shard)

    def outer_body_over(self, *, after_loop: bool = False) -> None:
        """`after_loop`: the script has logged something after its loop over batches."""
        outer = self.history.outer
        if outer:
            self._bridge.tell(means={**self.history.means, **outer})
            self._checkpoints.measures.say(outer, after_loop=after_loop)
            self._checkpoints.measured(self.made)

    # ---------------------------------------------------------------- what the machine asks for

    def _wait_for_task(self) -> Task:
        """Return the Stepper's next task, and record a long wait for it. Raises Ended."""
        began = time.perf_counter_ns()
        task = self._bridge.next()
        ended = time.perf_counter_ns()
        if ended - began >= WAIT_NS and len(self.work.waits) < WAITS_LIMIT:
            self.work.waits.append((began, ended))
        return task

    def _run_between_steps(self, is_done: Callable[[], bool] = lambda: False) -> Open | Pass | Over | None:
        """Run tasks until one needs the script, and return that task; None as soon as `is_done()`. Raises Ended."""
        while not is_done():
            task = self._wait_for_task()
            if isinstance(task, Open | Pass | Over):
                return task
            self._try_in_view(partial(self._do, task))
        return None

    def _try_in_view(self, action: Callable[[], object]) -> bool:
        """Call `action`, and return False if the view ends meanwhile. The next view then repeats the work."""
        try:
            action()
        except ViewBroken as error:
            self._leave_view(error)
            return False
        return True

    def _leave_view(self, error: ViewBroken) -> None:
        """Report why the view has ended, and close its links."""
        if isinstance(error, CursorMismatch):
            self._links.report_astray(error, self.made, self.cursor)
        self.work.waits += self._links.lose(error)

    def _do(self, task: Task) -> None:
        state, links = self._state, self._links
        match task:
            case EnterView(plan, group, lost):
                links.enter_view(plan, group)
                state.engine.enter_view(group, [member.address for member in plan.view.members])
                state.enter_view(plan, lost)
            case Give():
                state.give(task, links.to_others)
            case Take():
                if state.take(task, links.to_others) and not state.is_open_to_others:
                    why = "only workers that have begun the epoch can continue from its state of"
                    self.give_way(f"{why} {self.cursor}")  # a job does not pause here, so it joined otherwise
            case TakeBeside(_, snapshot):
                state.follow(snapshot)
            case Restore(names):
                state.restore(names)
            case SaveAlone():
                self._save_alone()
            case LookBack():
                if name := self._checkpoints.newer_than(self.made, self._stepper.ended_in):
                    self.give_way(f"others have gone on without it, and have saved {name}")
                with self._bridge as stepper:
                    stepper.looked_back()
            case MoveState():
                state.move(task, links.to_others)
            case ApplyBeside(_, results):
                self._end.apply_received(results, self.work)
            case _:
                raise AssertionError(f"{task} came to a script that is {self._stepper.stage.value}")

    # ---------------------------------------------------------------- the end

    def _save_alone(self) -> None:
        """This process has to end, and nobody can take its state over. If its script is where no other could go on, it
        tries again a little later."""
        plan = self._stepper.plan
        if plan is None or not self._state.is_open_to_others:
            return
        self._bridge.tell_now(doing="saving its state, because it was told to end")
        if name := self._checkpoints.save_alone(alone(plan.me, plan.view.number), self._state.snapshot):
            self._bridge.end_with(name)
        self._bridge.clear_doing()

    def save_before_failing(self) -> None:
        """The script has raised an exception. If that was in a pass, State(s) is still here, because passes change
        nothing of it that is not put back: save it, so that the mended script can go on from there."""
        plan, applied = self._stepper.plan, self.applied
        if self._stepper.entered is None or plan is None or applied is None or applied < 0 or self.gradients.stepped:
            return
        if self.cursor.kind is ExchangeKind.STEP and self._state.is_open_to_others and not self._state.owners.names:
            self._checkpoints.save_alone(alone(plan.me, plan.view.number), self._state.snapshot, shares=True)

    def end(self, why: str, cursor: Cursor) -> None:
        """The loops are over, and the next batch would begin at `cursor`: serve the state until the end is committed
        by the leader."""
        self.history.cursor = cursor
        with self._bridge as stepper:
            stepper.leave_loops(why)
        self._state.leave_batches()
        self.gradients.stop_watching()
        self._checkpoints.end(self._stepper.ended_in, self._state.snapshot)
        self.history.cursor = self.cursor.entrance(self.cursor.epoch)  # a worker that joins now makes no more steps
        self._bridge.tell_now(done=self.finished(), left=self.applied)
        with suppress(Ended):
            self._run_between_steps()
        self._bridge.tell_now(doing="writing the last checkpoint")
        self._checkpoints.close()
        self._links.close()

    def finished(self) -> Finished:
        history = self.history
        assert history.training is not None
        assert self.applied is not None
        inexact = self.exactness.why or ("" if self._state.engine.strategy.deterministic else NOT_DETERMINISTIC)
        if not inexact and not accelerator.is_exact(self._prepared.parameters):
            inexact = KERNELS_VARY
        return Finished(
            steps=self.made,
            digest=self._state.capture().sha256(),
            weights_sha256=weights_sha256(self._prepared.models),
            final=history.means | history.outer,
            training=history.training,
            bit_exact=not inexact,
            inexact=inexact,
            stopped=self.over in ("stop", "left"),
            cursor=self.cursor,
            cuts=history.cuts,
        )
