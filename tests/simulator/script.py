"""The script's thread: drives the real :class:`Stepper`, with digests instead of tensors and time instead of user code.

A generator that yields how long something takes, or None to wait until something has arrived. It decides nothing: the
machine says what happens next, as in a worker.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from orch_core.contracts.cursor import ExchangeKind, Resharding
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber
from orch_runtime.messages.status import Phase
from orch_runtime.protocol.worker import stepper_tasks
from orch_runtime.protocol.worker.lineage import copy_routes, source_of
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED
from orch_runtime.protocol.worker.optimizer_ownership import OptimizerOwnership
from orch_runtime.protocol.worker.state_share import StateShare
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import Task
from orch_runtime.protocol.worker.tree_gather import TreeGather
from orch_runtime.protocol.worker.view_plan import Plan
from tests.simulator.bits import Contribution, Losses, Results, Snapshot, Sum
from tests.simulator.course import STEP
from tests.simulator.replicas import Replica, Said
from tests.simulator.weights import SIZES, Digest, choose
from tests.simulator.world import Violation

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

Incarnation = Generator[float | None]


class ViewBroken(Exception):
    """The group was closed."""


class OutOfMemory(Exception):
    """A pass has raised an exception, which ends the script."""


@dataclass(slots=True, eq=False)
class Group:
    """The plan of one view, after the hellos, and whether its links are closed."""

    plan: Plan
    closed: bool = False


class Part(NamedTuple):
    """What a member sends in a barrier."""

    stop: bool
    cost: int
    cut: Resharding
    saves: int
    logged: tuple[Contribution, ...]  # in an exchange
    replica: Said
    interrupts: bool


class Script:
    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.bits = worker.simulation.bits
        self.swarm = worker.simulation.swarm
        self.checks = worker.simulation.checks
        self.course = worker.simulation.course
        self.steps = Stepper(self.swarm.shards, share=StateShare(stateful=self.swarm.stateful))
        sizes = SIZES if self.swarm.owners else ()
        self.weights = self.bits.weights(len(sizes))  # of parameters that have owners
        self.ownership = OptimizerOwnership(sizes, of_blocks=self.swarm.blocks)
        self.steps.share.own(self.ownership.packed if sizes else "")
        self.replica = Replica(worker)
        self.phase = Phase.STARTING
        self.saves_s = 0.0  # set by a scenario: how much longer its code after the loops takes
        self.is_complete = False  # it has run to its end
        self.paused = False  # it waits for more members
        self.stops: Step | None = None  # it wants no step after this one
        self.starts_anew = False  # it has found no checkpoint
        self.read_older = False  # it has found one, but not the newest
        self.state = self.bits.first  # State(applied + 1), once the outer body is over
        self.kept: Results | None = None  # of the last applied step
        self._keeps_sums = False  # ... and for others, too
        self.shard_state: set[Shard] = set()
        self.losses: Losses = frozenset()  # in the history of its state
        self._group: Group | None = None
        self._contributions: dict[Shard, Contribution] = {}  # to the open step
        self._sum: Sum | None = None  # of the open step's round, once that has ended in some view
        self._ready: tuple[Plan | None, Shard, float] | None = None  # what a trip has computed of the open step
        self._copied = 0  # see `CheckpointWriter.copied`
        self._trip = STEP  # EVALUATION or UPDATE while it is in one
        self._reported: tuple[ViewNumber | None, bool, bool] = (None, False, True)

    # the thread

    def life(self) -> Incarnation:
        yield self.swarm.time(self.swarm.start_up_s)
        while self.worker.cluster_state is None:  # it says whether the job runs already, and can be followed
            yield None
        yield from self.worker.setup.run()
        yield from self.worker.code.run("at start")
        self.worker.point("ready")
        self.phase = Phase.READY
        self.worker.hop(self.worker.ready)
        try:
            while (yield from self._begin()):
                yield from self.worker.main_code.arrive()
                yield from self._inner_loop()
                yield from self._outer_body()
        except OutOfMemory:
            yield from self._fall_back()
        yield from self.worker.code.wait(self._copied)
        yield from self.worker.main_code.arrive()
        yield from self._serve()
        self.checks.rest(self.worker)
        self.replica.end()
        if self.runs_end:
            yield from self._rest()
        while self.worker.saves.busy:
            yield None
        self.is_complete = self.runs_end
        self.worker.exit(0)

    @property
    def runs_end(self) -> bool:
        """Whether the code after the loops runs. A stop from outside prevents that, unless training is complete."""
        loop = self.steps.loop
        return loop.end_reason != INTERRUPTED or self.course.number(loop.next_step) >= self.swarm.steps

    def _rest(self) -> Incarnation:
        """Run the script's code after its loops."""
        yield self.swarm.time(self.swarm.rest_s) + self.saves_s
        self.worker.point("rest")

    def _fall_back(self) -> Incarnation:
        self.worker.world.say(f"{self.worker.name} runs out of memory in step {self.steps.loop.next_step}")
        yield self.worker.core_s()
        self.steps.run_out_of_memory()
        self.worker.hop(self.worker.report)
        self.worker.point("out of memory")
        while True:
            yield from self.attempt((yield from self._next()))

    def _use_memory(self) -> None:
        """Raise OutOfMemory by chance, in those passes after which a real worker falls back and does not fail."""
        steps = self.steps
        can_fall_back = steps.can_fall_back and steps.loop.next_step > 0 and not self._trip
        if can_fall_back and self.swarm.lacks_memory(self.worker.place, steps.loop.next_step):
            raise OutOfMemory

    def _next(self) -> Generator[float | None, None, Task]:
        while True:
            task = self.steps.next(self.worker.world.now)
            self.tell()
            if isinstance(task, stepper_tasks.Pass | stepper_tasks.Reduce):
                self._tell_whether_paused(paused=False)
            if not isinstance(task, stepper_tasks.Wait):
                return task
            if task.paused:
                self._tell_whether_paused(paused=True)
            yield None

    def _tell_whether_paused(self, *, paused: bool) -> None:
        if paused != self.paused:
            self.paused = paused
            self.worker.hop(self.worker.report)

    def tell(self) -> None:
        """The keeper looks as soon as one of these changes."""
        told = (self.steps.view.ready_in, self.steps.catch_up.is_caught_up, self.steps.share.settled)
        if told != self._reported:
            self._reported = told
            self.worker.hop(self.worker.look)

    def _begin(self) -> Generator[float | None, None, bool]:
        """The loop over batches asks for the next one. False: there is none."""
        yield from self._stop()
        self.steps.begin(entrance=self.steps.loop.next_step % self.swarm.join_every == 0)
        while not self._is_through:
            match (yield from self._next()):
                case stepper_tasks.LeaveLoops():
                    return False
                case stepper_tasks.Open(step, results):
                    if results is None and not (yield from self._carry_out(self._move_owned(step))):
                        continue
                    if results is not None and results.shards != self.steps.shards:
                        self.worker.give_way("its cursor is not that of the members, which have fallen back")
                    self._tell_whether_paused(paused=False)
                    self._contributions, self._sum = {}, None
                    if self.worker.feeds.feeds_somebody:
                        self.worker.feeds.begin(step, self._snapshot())
                    is_aligned = not self.swarm.align_every or self.course.trip(step - 1) == ExchangeKind.ALIGNMENT
                    if self.swarm.save_every_s and is_aligned:
                        self.worker.saves.begin(step, self._snapshot(to_write=self.ownership.to_write()))
                    self._copied = self.worker.saves.saver.followed
                    yield from self.worker.code.wait(self._copied)
                    return not self._is_through  # a state that came in may be the last
                case task:
                    yield from self.attempt(task)
        return False

    def _stop(self) -> Incarnation:
        """The script has called run.stop() after its last step, and learns when training ends."""
        applied = self.steps.loop.applied
        if applied is None or self.steps.loop.end_reason or self.steps.requests.end_at is not None:
            return
        if not self.swarm.stops(self.worker.place, GlobalStep(self.course.number(applied + 1) - 1), outside=True):
            return
        self.stops = applied
        self.worker.hop(self.worker.report)
        self.steps.begin(entrance=False, stops=True)
        while not isinstance(task := (yield from self._next()), stepper_tasks.LeaveLoops | stepper_tasks.Open):
            yield from self.attempt(task)
        self.stops = None

    @property
    def _is_through(self) -> bool:
        is_over = self.course.is_over(self.steps.loop.next_step) or self.worker.code.has_no_step
        return self.steps.loop.applied is not None and is_over

    def _inner_loop(self) -> Incarnation:
        if self.swarm.ordinary:
            yield from self._begin_trip()
        self.steps.enter()
        while self.steps.loop.entered is not None:
            yield from self.attempt((yield from self._next()))

    def _begin_trip(self) -> Incarnation:
        """The samples of an ordinary loop are those of a shard that this worker will probably have to compute. That it
        is in the step is known only when the script comes to its backward pass."""
        wanted, plan, took = self.steps.missing(self.steps.loop.next_step), self.steps.plan, self._pass_s()
        yield took if wanted else 0.1 * took
        if wanted:
            yield from self._forward()
            self._use_memory()
        self._ready = (plan, wanted[0], took) if wanted else None

    def _pass_s(self) -> float:
        return self.swarm.time(self.swarm.pass_s * self.swarm.slow.get(self.worker.place, 1.0))

    def _outer_body(self) -> Incarnation:
        yield self.swarm.time(self.swarm.outer_s)
        yield from self.worker.code.run("after the backward pass")
        assert self.kept is not None
        assert self.kept.digest is not None
        self.state = self.bits.next(self.state, self.kept.digest)
        self.replica.change(self.kept.step)
        if self.swarm.owners:
            yield from self._step_optimizer()
        self.worker.point("outer body")
        yield from self.worker.main_code.run()
        while self._is_exchanged(trip := self.course.trip(self.steps.loop.next_step)):
            yield from self._go_through(trip)

    def _is_exchanged(self, trip: int) -> bool:
        """Return whether the exchange `trip` takes place. A script that is stopped from outside still evaluates."""
        end_reason = self.steps.loop.end_reason
        if trip == ExchangeKind.EVALUATION:
            return end_reason in ("", INTERRUPTED)
        return trip == ExchangeKind.UPDATE or (trip != STEP and not end_reason)

    def _go_through(self, trip: int) -> Incarnation:
        """An exchange that is no step of the script."""
        self._trip = trip
        self.steps.begin(entrance=False, may_end=False)
        while not isinstance(task := (yield from self._next()), stepper_tasks.Open):
            yield from self.attempt(task)
        self._contributions, self._sum = {}, None
        self.worker.feeds.begin(task.step, None)
        self.steps.enter(learns=False)
        while self.steps.loop.entered is not None:
            yield from self.attempt((yield from self._next()))
        self._trip = STEP

    def _serve(self) -> Incarnation:
        if self.replica.lineage.is_stray:
            self.worker.point("stray")
            self.worker.give_way("it has caught up to the end on other hardware")
        self.steps.loop.leave_loops("steps")
        if self.swarm.save_every_s:
            snapshot = self._snapshot(to_write=self.ownership.to_write())
            self.worker.saves.end(self.steps.loop.next_step, snapshot, self.steps.last_step.ended_in)
        self.phase = Phase.DONE
        self.worker.point("done")
        self.worker.hop(self.worker.report)
        while not isinstance(task := (yield from self._next()), stepper_tasks.End):
            yield from self.attempt(task)

    # what the machine asks for

    def attempt(self, task: Task) -> Incarnation:
        yield from self._carry_out(self._do(task))
        self.tell()

    def _carry_out(self, act: Incarnation) -> Generator[float | None, None, bool]:
        """False: the view has ended. It is repeated in the next one."""
        try:
            yield from act
        except ViewBroken:
            self.steps.view.mark_broken()
            return False
        return True

    def _do(self, task: Task) -> Incarnation:
        match task:
            case stepper_tasks.EnterView():
                self._enter(task)
            case stepper_tasks.SendState():
                yield from self._give(task)
            case stepper_tasks.ReceiveState(step, donor):
                yield from self._take(step, donor)
            case stepper_tasks.LoadCatchUpState(step, new):
                self.steps.resume_from(
                    step, stateful=new.stateful, end_reason=new.end_reason, resharding=new.cut, ended_in=new.ended_in
                )
                self._read(new)
                self.checks.took(self.worker, "follows from", step, new.state)
            case stepper_tasks.Restore(names):
                yield self.swarm.time(self.swarm.write_s)
                self._restore(names)
            case stepper_tasks.SaveAlone(step):
                yield from self._save_alone(step)
            case stepper_tasks.CheckForNewerCheckpoint(step):
                yield self.swarm.time(0.01)
                if self.worker.saves.has_newer(step, self.steps.last_step.ended_in):
                    self.worker.give_way("there is a newer checkpoint than its state")
                self.steps.found_no_newer_checkpoint()
            case stepper_tasks.FallBack(step):
                if not self.swarm.out_of_memory:
                    raise Violation(f"{self.worker.name} falls back, although no pass has run out of memory")
                self.worker.world.say(f"{self.worker.name} falls back to {self.steps.shards} shards in step {step}")
                self.shard_state = set(self.steps.position.shard_state)
                self.worker.hop(self.worker.begin_shutdown)
                self.worker.point("fallen back")
            case stepper_tasks.MoveState():
                yield from self._exchange(task)
            case stepper_tasks.Pass(shard, rehearsal):
                yield from self._pass(shard, rehearsal=rehearsal)
            case stepper_tasks.Reduce():
                yield from self._reduce(task)
            case stepper_tasks.Fetch():
                yield from self._fetch(task)
            case stepper_tasks.ApplyCatchUpStep(step, results):
                shards, now = self.steps.shards, self.worker.world.now
                stop, cut, ended_in = results.stop, results.cut, results.ended_in
                self.steps.apply_catch_up_step(
                    step,
                    results.costs,
                    stop=stop,
                    interrupts=results.interrupts,
                    now=now,
                    resharding=cut,
                    ended_in=ended_in,
                )
                self.checks.right(self.worker, results, shards)
                self._applied(results, (), shards)
                self.worker.point("applied beside")
            case _:
                raise Violation(f"{self.worker.name} is told to {task} in {self.steps.loop.stage}")

    def _save_alone(self, step: Step) -> Incarnation:
        saves, plan = self.worker.saves, self.steps.plan
        if not saves.number or plan is None or saves.news.is_trying_update:
            return
        yield self.swarm.time(self.swarm.write_s)
        snapshot = self._snapshot(to_write=self.ownership.to_write())
        if name := saves.save_alone(step, snapshot, frozenset(self.shard_state), plan.view.number):
            self.worker.point("saved alone")
            saves.saved = name, saves.saver.followed
            self.worker.hop(self.worker.go, name)
            while True:
                yield None

    def _restore(self, names: tuple[str, ...]) -> None:
        found = self.worker.saves.read(names)
        if found is None:
            self.starts_anew |= self.steps.requests.found_no_checkpoint()
        else:
            step, snapshot, shards = found
            self.read_older = names[-1] not in self.worker.saves.store.whole
            stateful, cut, owned = snapshot.stateful, snapshot.cut, self.ownership.all
            if self.steps.restored(step, stateful=stateful, resharding=cut, shard_state=shards, owned=owned):
                self._read(snapshot, whole=True)
                self.checks.took(self.worker, "reads", step, snapshot.state)
        self.worker.hop(self.worker.report)

    def _enter(self, task: stepper_tasks.EnterView) -> None:
        self._group = task.links
        self.replica.lineage.start(self.replica.hardware)
        self.worker.saves.saver.enter(task.plan)
        self.phase = Phase.TRAINING if self.phase is Phase.READY else self.phase
        if self.swarm.owners:
            self.ownership.enter(task.plan, lambda held: self._choose(task.plan, held))
            self._keep()
        if task.lost:
            self._sum = None
            self.shard_state -= set(task.lost)
            for shard in self._contributions.keys() & set(task.lost):
                self._contributions[shard] = self._contributions[shard]._replace(anew=True)

    def _give(self, task: stepper_tasks.SendState) -> Incarnation:
        before = Step(task.step - 1)
        if (task.behind or task.lagging) and (self.kept is None or self.kept.step != before):
            raise Violation(f"{self.worker.name} has {self.kept}, and is to feed the results of step {before}")
        if task.lagging and not self._keeps_sums:
            raise Violation(f"{self.worker.name} is to send the sums of step {before}, which it does not keep")
        for member in (*task.behind, *task.lagging):
            assert self.kept is not None
            told = self.kept if member in task.lagging else self.kept.decided
            self._send(member, "results", before, told)
            self.worker.point("fed")
        for member in task.without:
            self._send(member, "state", task.step, self._snapshot())
            self.worker.point("state sent")
        yield from self._on_other_ranks("results", before, (*task.behind, *task.lagging), ())
        yield from self._on_other_ranks("state", task.step, task.without, ())
        self.steps.state_sent()

    def _fetch(self, task: stepper_tasks.Fetch) -> Incarnation:
        results = yield from self._receive(task.donor, "results", task.step)
        if (results.digest is None) == task.whole:
            raise Violation(f"{self.worker.name} gets {results} for {task}")
        for member in task.informs:
            self._send(member, "results", task.step, results)
            self.worker.point("fed")
        yield from self._on_other_ranks("results", task.step, (), (task.donor,))
        yield from self._on_other_ranks("results", task.step, (*task.informs, *task.forward_to), ())
        if not task.whole:
            if self._trip:
                self._sum = self.bits.sum(results.logged)
            if self._sum is None:
                raise Violation(f"{self.worker.name} has no sums of step {task.step}, and is not sent any")
            if not self._trip:
                self.worker.local_ranks.check_all_have("round", task.step)
            results = replace(results, digest=self._sum.digest, anew=self._sum.anew, values=self._new_values)
        for member in task.forward_to:
            self._send(member, "results", task.step, results)
            self.worker.point("fed")
        yield from self._apply(results, self._contributions)

    def _take(self, step: Step, donor: int) -> Incarnation:
        new = yield from self._receive(donor, "state", step)
        yield from self._on_other_ranks("state", step, (), (donor,))
        self.worker.point("state received")
        yield self.worker.core_s()
        if self.steps.adopt_state(
            step, stateful=new.stateful, end_reason=new.end_reason, resharding=new.cut, ended_in=new.ended_in
        ):
            if new.trip:
                self.worker.give_way("its state is of an exchange, from where its script cannot go on")
            self.worker.local_ranks.check_all_have("state", step)
            self._read(new)
            self.checks.took(self.worker, "installs", step, new.state)
            self.worker.point("installed")

    def _snapshot(self, *, to_write: Collection[int] = ()) -> Snapshot:
        """`to_write`: parameters whose optimizer state goes into a checkpoint with it."""
        cut = Resharding(self.steps.resharding_number, self.steps.shards)
        decided = None if self.kept is None else self.kept.decided
        saves, values = self.worker.saves.saver.followed, tuple(self.weights.values)
        kept = tuple((index, self.weights.kept[index]) for index in to_write if index in self.weights.kept)
        return Snapshot(
            *(self.state, decided, self.steps.loop.end_reason, cut, self.steps.share.stateful, self.losses, saves),
            *(self._trip, values, kept, self.replica.said),
        )

    def _read(self, snapshot: Snapshot, *, whole: bool = False) -> None:
        """`whole`: with all optimizer state."""
        self.weights.take(snapshot.values, dict(snapshot.kept))
        self.ownership.have(self.steps.loop.next_step, everything=whole)
        self.state, self.kept, self._keeps_sums = snapshot.state, snapshot.decided, False
        self.shard_state = set(self.steps.position.shard_state)
        self.losses = snapshot.losses
        self.replica.receive(snapshot.replica, self.steps.loop.next_step, () if self.kept is None else self.kept.stamps)
        self.worker.saves.saver.followed = snapshot.saves

    def _exchange(self, task: stepper_tasks.MoveState) -> Incarnation:
        plan = self._open_group().plan
        given = [move for move in task.moves if move.source == plan.me]
        for move in given:
            if move.shard not in self.shard_state and (task.step - 1, move.shard) not in self.losses:
                raise Violation(f"{self.worker.name} has no state of shard {move.shard} to send")
        sources = {plan.index_of(move.source) for move in task.moves if move.target == plan.me}
        yield from self._swap("shards", task.step, {plan.index_of(move.target): None for move in given}, sources)
        self.worker.point("shards received")
        yield self.worker.core_s()
        self.shard_state |= {move.shard for move in task.moves if move.target == plan.me}
        self.steps.exchanged(task.step, tuple(sorted(self.shard_state)))

    def _pass(self, shard: Shard, *, rehearsal: bool) -> Incarnation:
        took = 0.0 if self._trip in (ExchangeKind.UPDATE, ExchangeKind.ALIGNMENT) else self._pass_s()
        ready, self._ready = self._ready, None
        if rehearsal:
            yield took
            self._use_memory()
            return
        step = self.steps.loop.next_step
        self.worker.noted_step = self.worker.simulation.course.number(step)
        self.checks.pass_started(self.worker, step, shard, self.shard_state)
        if ready is not None:
            self.checks.foreseen(self.worker, shard, *ready[:2])
        if ready is not None and ready[1] == shard:
            took = ready[2]
        elif took:
            yield from self._forward()
            yield took
        self._use_memory()
        anew = self.swarm.stateful and step > 0 and shard not in self.shard_state
        self._contributions[shard] = Contribution(step, shard, self.state, anew)
        self.checks.held(self.worker, step, shard)
        self.steps.work.pass_finished(shard, None if self._trip else int(1e6 * took))
        self.worker.point("pass")

    def _reduce(self, task: stepper_tasks.Reduce) -> Incarnation:
        """One round, and the barrier. An exchange has no round."""
        group, step, mine = self._open_group(), task.step, task.assignment[task.index]
        if not group.plan.alone:
            self.checks.dealt(group.plan, step, task.assignment)
        self.checks.nothing_in_vain(self.worker, step, set(self._contributions) - set(mine))
        self._contributions = {shard: self._contributions[shard] for shard in mine}
        self.worker.point("contributed")
        if self._trip == ExchangeKind.UPDATE:
            yield from self._exchange_values(group, step)
        elif self._trip == ExchangeKind.ALIGNMENT:
            yield from self._align(group, step)
        elif not self._trip:
            self.worker.simulation.duty_checks.reduces(self.worker, group.plan, step)
            parts, others = tuple(self._contributions.values()), self._others(group)
            carriers = [
                member for member in others if task.assignment[member]
            ]  # the others take part in the barrier only
            device = self.worker.device
            while device.hangs and not device.hides:
                yield None
            self._open_group()
            device.enter_collective()
            while device.hangs or device.collective_hangs:
                self._open_group()
                yield None
            self.worker.local_ranks.begin(group, "round", step, others if mine else (), carriers)
            if self.swarm.small_model:
                theirs = yield from self._gather("round", step, parts)
                del theirs[task.index]
            else:
                theirs = yield from self._swap("round", step, dict.fromkeys(others if mine else (), parts), carriers)
            device.leave_collective()
            self._sum = self._sum or self.bits.sum([*parts, *chain(*theirs.values())])
            yield from self._agree()
            yield from self._push(task)
        if not self.steps.summed():
            raise ViewBroken
        results = yield from self._barrier(group, step, self._sum)
        yield from self._apply(results, mine)

    def _barrier(self, group: Group, step: Step, total: Sum | None) -> Generator[float | None, None, Results]:
        """`total`: None in an exchange."""
        wanted = not self._trip and self.swarm.stops(self.worker.place, self.course.number(step))
        ends, saves = self.steps.requests.votes_to_end(self.steps.loop.next_step, wanted=wanted), self.worker.saves
        save_vote = saves.saver.save_vote(
            self.steps.requests.save, free=not (saves.busy or saves.news.is_trying_update)
        )
        logged = tuple(self._contributions.values()) if self._trip else ()
        requests = self.steps.requests
        interrupts = requests.interrupts(self.steps.loop.next_step, wanted=wanted)
        mine = Part(ends, self.steps.work.cost, requests.resharding, save_vote, logged, self.replica.said, interrupts)
        parts = yield from self._gather("barrier", step, mine, point="barrier part sent")
        costs = tuple(parts[member].cost for member in sorted(parts))
        cut = min((part.cut for part in parts.values()), key=lambda cut: cut.number)
        stop, view = any(part.stop for part in parts.values()), group.plan.view.number
        order = min(part.saves for part in parts.values())
        logged = tuple(contribution for part in parts.values() for contribution in part.logged)
        total = total or self.bits.sum(logged)
        said = [parts[member].replica for member in sorted(parts)]
        self.replica.compare(said)
        rest = (logged, self._new_values, self.steps.shards, tuple(stamp for stamp, _ in said))
        interrupts = stop and all(part.interrupts for part in parts.values() if part.stop)
        return Results(step, total.digest, stop, costs, total.anew, cut, view, order, *rest, interrupts)

    def _align(self, group: Group, step: Step) -> Incarnation:
        """Copy the source's last bits in two portions, as `Alignment` does."""
        replica, plan = self.replica, group.plan
        said = [one for _, one in sorted((yield from self._gather("summary", step, replica.said)).items())]
        replica.compare(said)
        source = source_of([stamp for stamp, _ in said])
        wanted = next(rounding for stamp, rounding in said if stamp.lineage == source)
        routes = copy_routes(plan.view.hosts, [rounding == wanted for _, rounding in said])
        replica.lineage.begin_copy(source, plan.me, step)
        for is_last in (False, True):
            if plan.index in routes:
                replica.rounding = yield from self._receive(routes[plan.index], "portion", step)
                if not is_last:
                    replica.change(plan.me)
                self.worker.point("portion received")
            for member in (member for member, sender in routes.items() if sender == plan.index):
                self._send(member, "portion", step, replica.rounding)
            yield self.swarm.time(self.swarm.pass_s)
        replica.lineage.end_copy(source)

    # partitioned weights, which only a `BlockScript` has

    def _forward(self) -> Incarnation:
        """Read the weights that a pass needs from other workers."""
        yield from ()

    def _push(self, task: stepper_tasks.Reduce) -> Incarnation:
        """Exchange the gradients that only some members need."""
        yield from ()

    # parameters with owners

    def _choose(self, plan: Plan, held: Sequence[Collection[int]]) -> Sequence[Collection[int]]:
        return choose(plan, held, self.swarm.owners)

    def _step_optimizer(self) -> Incarnation:
        self.checks.updates(self.worker, self.steps.loop.next_step)
        assert self.kept is not None
        assert self.kept.digest is not None
        self.weights.step(self.ownership.held, self.kept.digest)
        yield from ()

    def _move_owned(self, step: Step) -> Incarnation:
        """Optimizer state moves to new owners before this step."""
        if (routes := self.ownership.begin_step(step, self.steps)) is None:
            return
        sends, receives = routes
        given = {member: {i: self.weights.kept.get(i) for i in which} for member, which in sends.items()}
        received = yield from self._swap("owned", step, given, receives, point="optimizer state sent")
        if received:
            self.worker.point("optimizer state received")
        yield self.worker.core_s()
        self.ownership.moved(step)
        self._keep()
        for kept in received.values():
            self._install(kept)

    def _install(self, kept: dict[int, Digest]) -> None:
        self.weights.kept |= kept

    def _keep(self) -> None:
        for index in self.ownership.keep(self.steps):
            if self.weights.kept.pop(index, None) is not None:
                self.checks.drops(self.worker, index)

    def _exchange_values(self, group: Group, step: Step) -> Incarnation:
        """Those that have updated a parameter send its new value to the others."""
        self.checks.shared(group.plan, step, self.ownership.holders)
        sends, receives = self.ownership.routes(range(len(self.weights.values)))
        mine = {member: {i: self.weights.values[i] for i in which} for member, which in sends.items()}
        for values in (yield from self._swap("values", step, mine, receives)).values():
            for index, value in values.items():
                self.weights.values[index] = value

    @property
    def _new_values(self) -> tuple[Digest, ...]:
        return tuple(self.weights.values) if self._trip == ExchangeKind.UPDATE else ()

    # the end of a step

    def _apply(self, results: Results, carried: Collection[Shard]) -> Incarnation:
        yield self.worker.core_s()
        if self._trip:
            carried = sorted(self.shard_state)  # as it was
        shards, keeps = self.steps.shards, self.worker.feeds.feeds_somebody
        step, costs, stop, cut = results.step, results.costs, results.stop, results.cut
        shard_state, ended_in = tuple(carried), results.ended_in
        if self.steps.apply(
            step,
            shard_state,
            costs,
            stop=stop,
            interrupts=results.interrupts,
            resharding=cut,
            ended_in=ended_in,
            keeps=keeps,
        ):
            assert self.steps.plan is not None
            self.checks.applied(self.worker, self.steps.plan, results, shards)
            self._applied(results, carried, shards, keeps=keeps)
            self.worker.point("applied")

    def _applied(self, results: Results, carried: Collection[Shard], shards: int, *, keeps: bool = False) -> None:
        if self._trip == ExchangeKind.UPDATE:
            self.weights.values = list(results.values)
            self.state = self.bits.next(self.state, self.weights.digest)
        self.replica.lineage.apply(results.stamps, results.step, aligns=self._trip == ExchangeKind.ALIGNMENT)
        self.kept, self._keeps_sums = results, keeps
        reshard = self.steps.shards != shards  # then no shard has a state
        self.shard_state = set(self.steps.position.shard_state) if reshard else set(carried)
        self.steps.share.strategy_advanced(stateful=self.swarm.stateful and not reshard)
        self.losses |= {(results.step, shard) for shard in results.anew}
        self.worker.saves.saver.decide(results.saves, results.ended_in)
        if self.worker.simulation.swarm.save_every_s and self.worker.first_step_at is None:
            self.worker.first_step_at = self.worker.world.now
        self.worker.feeds.push(results)

    # links

    def _on_other_ranks(self, kind: str, step: Step, to: Collection[int], sources: Collection[int]) -> Incarnation:
        """Let the worker's other processes exchange their parts of what this one has exchanged."""
        if self.swarm.processes > 1 and (to or sources):
            self.worker.local_ranks.begin(self._open_group(), kind, step, to, sources)
            yield from self._agree()

    def _agree(self) -> Incarnation:
        if not (yield from self.worker.local_ranks.agree()):
            raise ViewBroken

    def _others(self, group: Group) -> list[int]:
        return [member for member in range(len(group.plan.view.members)) if member != group.plan.index]

    def _open_group(self) -> Group:
        if self._group is None or self._group.closed:
            raise ViewBroken
        return self._group

    def _gather(self, kind: str, step: Step, value: Any, point: str = "") -> Generator[None, None, dict[int, Any]]:
        """All-gather one value from each member along the tree. `point` is reached after each frame that is sent."""
        plan = self._open_group().plan
        gather = TreeGather[tuple[int, Any]](plan.tree.indices, plan.index)
        gather.give((plan.index, value))
        missing = [*gather.neighbours]
        while True:
            for recipients, values in gather.due():
                yield from self._swap(kind, step, dict.fromkeys(recipients, tuple(values)), (), point)
            if gather.is_complete:
                return dict(gather.values)
            while (sender := next((member for member in missing if self._frames_of(member)), None)) is None:
                yield None
            missing.remove(sender)
            gather.receive(sender, (yield from self._receive(sender, kind, step)))

    def _swap(
        self, kind: str, step: Step, given: Mapping[int, Any], sources: Collection[int], point: str = ""
    ) -> Generator[None, None, dict[int, Any]]:
        """Give these members something, and get the same kind of thing from those. `point`: after each that is sent."""
        for member, value in given.items():
            self._send(member, kind, step, value)
            if point:
                self.worker.point(point)
        received = {}
        for member in sources:
            received[member] = yield from self._receive(member, kind, step)
        return received

    def _send(self, member: int, kind: str, step: Step, value: Any) -> None:
        view = self._open_group().plan.view
        self.worker.links.send(view.number, view.workers[member], (kind, step, value))

    def _receive(self, member: int, kind: str, step: Step) -> Generator[None, None, Any]:
        while not (frames := self._frames_of(member)):
            yield None
        found, at, value = frames.pop(0)
        if (found, at) != (kind, step):
            raise Violation(f"{self.worker.name} waits for {kind} of {step} from {member} and gets {found} of {at}")
        return value

    def _frames_of(self, member: int) -> list[Any]:
        view = self._open_group().plan.view
        return self.worker.links.frames_from(view.number, view.workers[member])
