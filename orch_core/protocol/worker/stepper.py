"""A worker's way through steps (ARCHITECTURE.md, "The life of a step"), as a machine without I/O.

The thread that runs the user's script asks :meth:`Stepper.next` what to do, does it, and reports the result. Tensors,
links and the script itself belong to the *driver* of the machine: the worker, or the simulator.

::

              Open(s)                  Pass, Pass, Reduce             apply(s)
    between ───────────► the inner loop of s ───────────────────────────────────► the outer body
       ▲                                                                               │ begin()
       ├───────────────────────────────────────────────────────────────────────────────┘
       └── leave_loops() ──► done: serves State(s) until the end of training is committed ──► End

A view can end at any of these tasks. The driver then calls :meth:`lose`, asks again, waits for the next view and
repeats what is still missing. Contributions of shards are kept meanwhile, so a repeated reduction gives the same bits.

Invariants:

* **A hello stays true.** :meth:`close` reads the position and freezes it in the same instant. Until the next plan has
  been taken, no step is applied, no state is taken, and no pass begins except those that the hello promises. A pass
  that is under way may end: the hello names its shard.
* **Handed to the outer body counts as applied**, because the script cannot be stopped there.
* **A state moves only between two steps.**
* **A member that takes part in a barrier has all sums of the step** (:meth:`summed`). So a member that is one step
  behind needs only what the barrier decided, and sums are not kept once the script has them.
* **What arrived outside the view comes first.** A joining worker follows the members before it becomes one
  (ARCHITECTURE.md, "The life of a join"). It applies everything that it has received before it takes its first plan,
  and its position says what it has received, because it can apply that without help.

In names here, *beside* means outside the view: what a follower gets before it is a member.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, TypeAlias

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.cursor import NO_CUT, Resharding
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber
from orch_core.protocol.sharding.optimizer_holdings import nothing
from orch_core.protocol.sharding.shard_assignment import Move, Position, ShardAssignment, ShardAssignments
from orch_core.protocol.sharding.summation_tree import maximal
from orch_core.protocol.worker.member import Plan

PASSES_KEPT = 15  # of which the median is what a pass costs
FORMING_US = 20_000  # forming a view takes about this long: a hello promises passes for as much time
APPROACH_S = 10.0  # after this long a follower counts as level although one step's results are on their way to it
REHEARSED = Shard(0)

Payload: TypeAlias = Any  # opaque here: the driver's links, states and results


class Stage(Enum):
    """Where the script is."""

    BETWEEN = "between two steps"
    INNER = "in the inner loop"
    OUTER = "in the outer body"
    DONE = "after the loops"


# ---------------------------------------------------------------- what to do next


@dataclass(frozen=True, slots=True)
class EnterView:
    """A view begins: close the links of the last one and use these.

    `lost`: shards whose strategy state died with its holder. A sum that includes them has other bits from here on, so
    every member begins the rounds of the open step again, from the gradients that it has.
    """

    plan: Plan
    links: Payload
    lost: tuple[Shard, ...] = ()


@dataclass(frozen=True, slots=True)
class Give:
    """Tell the members `behind` what the barrier of `step` - 1 decided. Send this and the step's sums to those that are
    `lagging`, and State(`step`) to those `without` a state. All are indices in the view."""

    step: Step
    behind: tuple[int, ...]
    without: tuple[int, ...]
    lagging: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Take:
    """Receive State(`step`) from the member `donor`, then call :meth:`Stepper.take`."""

    step: Step
    donor: int


@dataclass(frozen=True, slots=True)
class TakeBeside:
    """State(`step`) has arrived outside the view: read it, then call :meth:`Stepper.go_on_from`."""

    step: Step
    state: Payload


@dataclass(frozen=True, slots=True)
class Restore:
    """Nobody has a state: read the last of these checkpoints that is good, then call :meth:`Stepper.restored`, or set
    `restore` to ()."""

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SaveAlone:
    """This process has to end, and nobody can take its state over (:mod:`orch_core.protocol.worker.last_holder`): write
    State(`step`) to a checkpoint, and end. If that fails, go on, and try again when `must_go` is set the next time."""

    step: Step


@dataclass(frozen=True, slots=True)
class LookBack:
    """This worker had left, and was taken back, because those that went on without it are dead. They may have saved a
    newer state than State(`step`): then the process ends, so that a new life begins from there. Else call
    :meth:`Stepper.looked_back`."""

    step: Step


@dataclass(frozen=True, slots=True)
class MoveState:
    """Strategy state changes hands with its shards before `step`: send, receive, then :meth:`Stepper.exchanged`."""

    step: Step
    moves: tuple[Move, ...]  # those that concern this member


@dataclass(frozen=True, slots=True)
class Open:
    """State(`step`) is complete: the script's trip through a batch begins. Call :meth:`Stepper.enter` when its inner
    loop does. The script may turn to another place first, and ask again.

    `results`: the step's, if they have arrived outside the view. They say where the members were.
    """

    step: Step
    results: Payload = None


@dataclass(frozen=True, slots=True)
class Pass:
    """Run the script's pass over this shard, then call :meth:`Stepper.passed`. The gradient of a rehearsal is dropped.
    A follower rehearses because a process's first pass takes several times as long as its later ones, and because a
    worker that cannot run one (too little memory, say) should die before members wait for it."""

    shard: Shard
    rehearsal: bool = False


@dataclass(frozen=True, slots=True)
class Fetch:
    """Others have applied the open step: receive what its barrier decided from the member `donor`, and apply it.

    `whole`: the sums come with it. `on_to`: pass on both to these members first.
    """

    step: Step
    donor: int
    whole: bool = False
    on_to: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ApplyBeside:
    """Results of the open step have arrived outside the view: apply them, and call :meth:`Stepper.apply_beside`."""

    step: Step
    results: Payload


@dataclass(frozen=True, slots=True)
class Reduce:
    """All shards of this member have contributed: run the rounds and the barrier, and apply the results."""

    step: Step
    deal: ShardAssignment
    index: int  # of this member in the deal


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing to do until something changes. `paused`: there are fewer members than the job wants."""

    paused: bool = False


@dataclass(frozen=True, slots=True)
class Over:
    """There are no more steps."""


@dataclass(frozen=True, slots=True)
class End:
    """The end of training is committed: the worker need not serve its state any more."""


Received: TypeAlias = Take | TakeBeside | Restore  # a state comes
Task: TypeAlias = (
    EnterView
    | Give
    | Received
    | SaveAlone
    | LookBack
    | MoveState
    | Open
    | Pass
    | Fetch
    | ApplyBeside
    | Reduce
    | Wait
    | Over
    | End
)


@dataclass(frozen=True, slots=True)
class Instructions:
    """What a document says to scripts. `restore`: checkpoints from which to go on, if nobody who lives has a state."""

    stop: bool = False
    end_at: int | None = None
    cut: Resharding | None = None
    save: int = 0
    restore: tuple[str, ...] = ()

    @classmethod
    def of(cls, cluster_state: ClusterState) -> "Instructions":
        restore = () if cluster_state.living_members else cluster_state.checkpoints
        return cls(bool(cluster_state.stop), cluster_state.end_at, cluster_state.cut, cluster_state.save, restore)


@dataclass(frozen=True, slots=True)
class _Arrived:
    """Received outside the view: State(`step`), or the results of `step`."""

    step: Step
    state: Payload = None
    results: Payload = None


@dataclass(slots=True)
class Stepper:
    """One worker's machine. The public attributes may be read at any time; methods are called under one lock."""

    shards: int  # into which the batch of the open or the next step is cut
    costs_count: bool = True  # False: all members carry the same number of shards, whatever a pass costs them

    stage: Stage = Stage.BETWEEN
    applied: Step | None = None  # by the script; BEFORE_FIRST_STEP with State(0), None without a state
    over: str = ""  # "" | "steps" | "stop" | "left": why there are no more steps
    plan: Plan | None = None  # the newest one taken
    holds: ViewNumber | None = None  # the newest view whose State(step) it holds
    ended_in: ViewNumber = ViewNumber(0)  # the view whose barrier has ended the step that was applied last
    keeps: bool = False  # that step's sums, for a follower
    stateful: bool = False  # the strategy keeps state for each shard
    reassigned: bool = False  # the step that was applied last has changed the deal
    level: bool = False  # it follows, and has caught up with the members once
    held_back: bool = False  # it follows, and is not to join yet
    stop_asked: bool = False  # the members are to end at one step
    ordered: Resharding = NO_CUT  # the newest order to cut batches anew that it has heard
    save: int = 0  # the newest order to write a checkpoint that it has heard
    restore: tuple[str, ...] = ()  # checkpoints to go on from
    looked: str = ""  # the newest one that there was when it looked for one that is good
    cut: int = 0  # the number of the order that the members follow
    owned: str = ""  # of which parameters the optimizer state is here: see `Position`
    settled: bool = True  # the present view's members have the optimizer state that they should have
    end_at: int | None = None  # training ends after this many steps: all want that, or it had ended there before
    must_go: bool = False  # this process ends soon, and nobody can take its state over
    ended: bool = False

    _held: set[Shard] = field(default_factory=set)  # shards whose contributions to the open step are here
    _summed_in: ViewNumber = ViewNumber(0)  # the newest view in which it has all sums of the open step
    _computing: Shard | None = None
    _ahead: tuple[Shard, ...] = ()  # dealt to it in the open step, after the pass that began last
    _shard_state: tuple[Shard, ...] = ()  # shards whose strategy state is here, as of State(applied + 1)
    _took: deque[int] = field(default_factory=lambda: deque(maxlen=PASSES_KEPT))  # microseconds
    _deals: ShardAssignments | None = None
    _offered: tuple[Plan, Payload] | None = None
    _open: bool = False  # a group is: the newest plan's, taken or only offered
    _given: bool = False  # to everybody who needs something from this member in the present view
    _exchanged: tuple[ViewNumber, Step] | None = None
    _exchanges: Step | None = None
    _arrived: deque[_Arrived] = field(default_factory=deque)
    _received: Step | None = None  # outside the view: the newest step whose results are here
    _received_in: ViewNumber = ViewNumber(0)  # the view whose barrier has ended that step
    _expected: Step = BEFORE_FIRST_STEP  # the newest one whose results are on their way
    _frozen: bool = False  # a hello says what was received: nothing more is accepted outside the view
    _followed_since: float | None = None  # when it applied its first step as a follower
    _rehearsed: bool = False
    _learns: bool = True  # the open step has gradients: else it is an evaluation or an update
    _may_pause: bool = True
    _may_end: bool = True
    _stops: bool = False
    _looks_back: bool = False

    # ---------------------------------------------------------------- what may be read at any time

    @property
    def next_step(self) -> Step:
        return Step((BEFORE_FIRST_STEP if self.applied is None else self.applied) + 1)

    @property
    def entered(self) -> Step | None:
        """The step whose inner loop the script is in."""
        return self.next_step if self.stage is Stage.INNER else None

    @property
    def begun(self) -> Step | None:
        """The same, or the step before which it already exchanges state with others: it wants that step. A member that
        has called run.stop() takes part in the exchange only when the leader has told it so."""
        return self._exchanges if self.entered is None else self.entered

    @property
    def exchanges(self) -> bool:
        """It is not in that step yet. The script may still leave its loop instead."""
        return self.entered is None and self._exchanges is not None

    @property
    def follows(self) -> bool:
        """It is or was a follower: its state came outside the view."""
        return self._received is not None

    @property
    def takes_more(self) -> bool:
        """It still accepts what arrives outside the view."""
        return not (self._frozen or self.ended)

    def is_outdated(self, checkpoints: Sequence[str]) -> bool:
        """Of a worker outside the view. There is a newer checkpoint than those among which it has looked for a state,
        and no member has sent it one: if all members die, its next life begins from a newer state than it would."""
        return bool(self.looked) and not self.follows and self.looked not in checkpoints[-1:]

    @property
    def has_to_catch_up(self) -> bool:
        """Something that has arrived outside the view is not applied yet."""
        return bool(self._arrived)

    @property
    def has_offer(self) -> bool:
        """A plan waits to be taken."""
        return self._offered is not None

    @property
    def pass_us(self) -> int:
        """Microseconds that one of its passes takes: the lower median of the newest ones. 0: not known."""
        if len(self._took) < 2:
            return 0
        return sorted(self._took)[(len(self._took) - 1) // 2]

    @property
    def cost(self) -> int:
        """The same for making deals, in which it may not count."""
        return self.pass_us if self.costs_count else 0

    @property
    def position(self) -> Position:
        if self._received is not None and (self.applied is None or self._received > self.applied):
            return Position(self._received, cost=self.cost, ended_in=self._received_in, owned=self.owned)
        subtrees = maximal(self._held, self.shards)
        partials = tuple(tuple(Shard(shard) for shard in range(one.lo, one.hi)) for one in subtrees)
        state, ahead = self._shard_state, self._ahead
        return Position(
            applied=self.applied,
            partials=partials,
            computing=self._computing,
            shard_state=state,
            cost=self.cost,
            promised=ahead,
            shards=self.shards,
            ended_in=self.ended_in,
            summed_in=self._summed_in,
            keeps=self.keeps,
            owned=self.owned,
            learns=self._learns,
        )

    @property
    def has_shard_state(self) -> bool:
        """Strategy state of some shards is here, and perhaps nowhere else. Not any more if a step was applied in which
        this member has carried no shard: then all others have got theirs before that."""
        return self.stateful and self.applied not in (None, BEFORE_FIRST_STEP) and bool(self._shard_state)

    def dealt(self, step: Step) -> tuple[Shard, ...]:
        """What this member carries in a step that is open or to come, as far as the present plan goes."""
        if self.plan is None or self._deals is None or step < max(self.plan.step, self.next_step):
            return ()
        return self._deals.dealt(step)[self.plan.index]

    def reduce_after(self, shard: Shard) -> Reduce | None:
        """What follows the pass over this shard if it is this member's last one, and the view lasts."""
        step = self.next_step
        if self.plan is None or self._deals is None or self.missing(step) != (shard,):
            return None
        return Reduce(step, self._deals.dealt(step), self.plan.index)

    def missing(self, step: Step) -> tuple[Shard, ...]:
        """What of that it has not computed yet."""
        mine = self.dealt(step)
        if not self._held or step != self.next_step:
            return mine
        return tuple(shard for shard in mine if shard not in self._held)

    def ends(self, *, wanted: bool) -> bool:
        """What this member reports in the open step's barrier: whether training ends with it. `wanted`: by the script.

        If training has ended before, it ends at the same step again, whatever the script wants this time. Some members
        may not have heard which step that was: so the barrier says it, like everything that a step decides.
        """
        last = wanted if self.end_at is None else self.next_step + 1 >= self.end_at
        return last or self.stop_asked

    @property
    def _all(self) -> tuple[Shard, ...]:
        return tuple(Shard(shard) for shard in range(self.shards))

    # ---------------------------------------------------------------- what the script's thread does

    def next(self, now: float) -> Task:
        self._exchanges = None
        if self.ended:
            return End()
        if self.stage is Stage.BETWEEN and self._may_end and self._is_over():
            return Over()
        if self._arrived:
            return self._go_on_beside()
        if self.must_go and self._may_be_saved:
            self.must_go = False
            return SaveAlone(self.next_step)
        self._find_out_whether_level(now)
        if self._offered is not None:
            return self._enter_view()
        if self._open and self.plan is not None:
            is_through = self.plan.alone and self._may_be_saved and self._may_pause  # else nobody could begin there
            return Wait() if is_through else self._go_on(self.plan)
        if self.stage is Stage.INNER and self._ahead:
            return self._begin_pass(self._ahead)
        if self.applied is None and self.restore and self.takes_more:
            self.looked = self.restore[-1]
            return Restore(self.restore)
        return Wait()

    @property
    def _may_be_saved(self) -> bool:
        """A checkpoint has the state with which a batch begins: passes do not change it, and code between two trips
        through one batch does."""
        return self.applied is not None and self._may_end and self.stage in (Stage.BETWEEN, Stage.INNER)

    @property
    def is_held_up(self) -> bool:
        """It has to go, and cannot be saved before the end of something for which it lacks the other members."""
        waits = self.must_go and not self._open and self.stage in (Stage.BETWEEN, Stage.INNER)
        return waits and self.applied is not None and not self._may_end

    def _is_over(self) -> bool:
        if self.end_at is not None and self.applied is not None and self.next_step >= self.end_at:
            self.over = self.over or "stop"
        return bool(self.over)

    def _go_on_beside(self) -> Task:
        arrived = self._arrived[0]
        if arrived.state is not None:
            return TakeBeside(arrived.step, self._arrived.popleft().state)
        if self.stage is Stage.BETWEEN:
            return Open(arrived.step, arrived.results)
        if self._learns and not self._rehearsed:
            self._rehearsed = True
            return Pass(REHEARSED, rehearsal=True)
        return ApplyBeside(arrived.step, self._arrived.popleft().results)

    def _enter_view(self) -> Task:
        assert self._offered is not None
        (plan, links), self._offered = self._offered, None
        self._looks_back = plan.returns
        self.plan, self._deals, self._given = plan, plan.deals(), False
        mine = self.missing(self.next_step)
        self._ahead = tuple(shard for shard in self._ahead if shard in mine)  # their strategy state is here
        if self.applied is None and plan.me not in plan.without_state:  # the script's own State(0)
            self.applied, self.shards = Step(plan.step - 1), plan.shards
            self._shard_state = self._all
        self._hold_if_complete()
        lost = plan.lost if self.stateful and self.next_step == plan.step else ()
        if lost:
            self._summed_in = ViewNumber(0)
            self._shard_state = tuple(shard for shard in self._shard_state if shard not in lost)  # it came too late
        return EnterView(plan, links, lost)

    def _go_on(self, plan: Plan) -> Task:
        """In a view whose links are open: first what others need, then what this member needs, then the step."""
        step = self.next_step
        if self._looks_back:
            return LookBack(step)
        if self._owes(plan):
            behind, without = (plan.behind, plan.without_state) if plan.me == plan.donor else ((), ())
            lagging = plan.lagging if plan.me == plan.feeder else ()
            return Give(plan.step, plan.indices_of(behind), plan.indices_of(without), plan.indices_of(lagging))
        if self.applied is None:
            return Take(plan.step, plan.index_of(plan.donor))
        if self.stage is Stage.DONE:
            return Wait()
        if step < plan.step:
            return Open(step) if self.stage is Stage.BETWEEN else self._fetch(plan, step)
        if self.stage is Stage.BETWEEN and plan.paused and self._may_pause and step > plan.step and not self.stop_asked:
            return Wait(paused=True)
        if self.stage is Stage.BETWEEN and self._stops and self.end_at is None and not self.stop_asked:
            return Wait()
        if moves := self._moves(plan, step):
            self._exchanges = step
            return MoveState(step, moves)
        if self.stage is Stage.BETWEEN:
            return Open(step)
        if missing := self.missing(step):
            return self._begin_pass(missing)
        assert self._deals is not None
        return Reduce(step, self._deals.dealt(step), plan.index)

    def _owes(self, plan: Plan) -> bool:
        if self._given or plan.me in plan.behind:
            return False  # a member that was behind has passed on everything before it applied the step
        return plan.me == plan.donor and bool(plan.behind or plan.without_state) or plan.me == plan.feeder

    def _fetch(self, plan: Plan, step: Step) -> Fetch:
        if plan.me in plan.lagging:
            return Fetch(step, plan.index_of(plan.feeder), whole=True)
        on_to = plan.indices_of(plan.lagging) if plan.me == plan.feeder else ()
        return Fetch(step, plan.index_of(plan.donor), on_to=on_to)

    def _moves(self, plan: Plan, step: Step) -> tuple[Move, ...]:
        """Strategy state that this member has to send or to receive before `step`."""
        if not self.stateful or self._exchanged == (plan.view.number, step) or len(plan.view.members) == 1:
            return ()
        assert self._deals is not None
        mine = [m for m in self._deals.moves(step) if plan.me in (m.source, m.target)]
        return tuple(m for m in mine if m.source is not None and m.source != m.target)

    def _begin_pass(self, missing: Sequence[Shard]) -> Pass:
        self._computing, self._ahead = missing[0], tuple(missing[1:])
        return Pass(missing[0])

    # ---------------------------------------------------------------- how it went

    def looked_back(self) -> None:
        """There is no newer checkpoint than this worker's state."""
        self._looks_back = False
        self._hold_if_complete()

    def given(self) -> None:
        """Everything that :class:`Give` has asked for is sent."""
        self._given = True
        self._hold_if_complete()

    def take(
        self,
        step: Step,
        *,
        stateful: bool,
        over: str,
        cut: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
    ) -> bool:
        """State(`step`) came from a member of the view. False: that view is over, and nothing of this may be kept.

        `stateful`: the strategy keeps state for each shard, which travels with the shards. `over`: why there are no
        more steps, if the state is the last one. `cut`: the order that the members follow, and into how many shards the
        batch of `step` is cut. `ended_in`: the view whose barrier has ended the step before.
        """
        if not self._is_open():
            return False
        self.go_on_from(step, stateful=stateful, over=over, cut=cut, ended_in=ended_in)
        self._hold_if_complete()
        return True

    def go_on_from(
        self,
        step: Step,
        *,
        stateful: bool,
        over: str,
        cut: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
        shard_state: tuple[Shard, ...] = (),
        owned: str = "",
    ) -> None:
        """From State(`step`), which came outside the view. As :meth:`take` otherwise. `shard_state`: whose strategy
        state came with it. `owned`: the same for optimizer state."""
        if cut is not None:
            self.cut, self.shards = cut.number, cut.shards
        self.applied, self.stateful, self.over = Step(step - 1), stateful, over
        self.ended_in, self.keeps, self._summed_in = ended_in, False, ViewNumber(0)
        self._shard_state = shard_state if stateful else self._all
        self._held, self._ahead = set(), ()
        if step > 0:  # before the first step no optimizer has a state
            self.owned = owned or nothing(self.owned)

    def restored(
        self, step: Step, *, stateful: bool, cut: Resharding, shard_state: tuple[Shard, ...], owned: str = ""
    ) -> bool:
        """As :meth:`go_on_from`, for a checkpoint. False: nothing of it may be kept. Others may have begun while it was
        read, and a hello has already said that there is no state here, or a newer one has come."""
        if not self.takes_more or self.follows:
            return False
        self.go_on_from(step, stateful=stateful, over="", cut=cut, shard_state=shard_state, owned=owned)
        return True

    def exchange(self, step: Step) -> None:
        """The driver exchanges other state before `step`: see :attr:`begun`."""
        self._exchanges = step

    def exchanged(self, step: Step, shard_state: tuple[Shard, ...]) -> None:
        """Strategy state of these shards is here now. Always allowed: a worker may hold more than its hello says."""
        assert self.plan is not None
        self._shard_state, self._exchanged = shard_state, (self.plan.view.number, step)

    def enter(self, *, learns: bool = True) -> None:
        """The script's inner loop begins. `learns`: it has gradients. An evaluation or an update has none: followers
        rehearse nothing in there, and it leaves strategy state as it is."""
        self.stage, self._learns = Stage.INNER, learns

    def passed(self, shard: Shard, took_us: int | None = None) -> None:
        """Always allowed: a hello that went out meanwhile says that the shard was being computed.

        `took_us`: None if there was nothing to compute.
        """
        self._computing = None
        self._held.add(shard)
        if took_us is not None:
            self._took.append(max(1, took_us))

    def summed(self) -> bool:
        """All rounds of the open step are through: the barrier's part may be sent. False: the view is over."""
        if not self._is_open():
            return False
        assert self.plan is not None
        self._summed_in = self.plan.view.number
        return True

    def apply(
        self,
        step: Step,
        shard_state: tuple[Shard, ...],
        costs: Sequence[int],
        *,
        stop: bool,
        cut: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
        keeps: bool = False,
    ) -> bool:
        """The step's results go to the outer body. False: the view is over, and the next one finishes the step.

        `costs`: what a pass costs each member, from the barrier. `stop`: the members end with this step. `cut`: the
        oldest of the newest orders that the members have heard; if it is new, all follow it from the next step on.
        `ended_in`: the view of that barrier. `keeps`: the driver keeps the step's sums until the next one is applied.
        """
        if not self._is_open():
            return False
        self._shard_state, self.ended_in, self.keeps = shard_state, ended_in, keeps
        self._leave_inner(step, costs, stop=stop, cut=cut)
        self._hold_if_complete()
        return True

    def apply_beside(
        self,
        step: Step,
        costs: Sequence[int],
        *,
        stop: bool,
        now: float,
        cut: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
    ) -> None:
        """As :meth:`apply`, for results that came outside the view. Always allowed: the position includes them."""
        if self._followed_since is None:
            self._followed_since = now
        self._shard_state, self.ended_in, self.keeps = (), ended_in, False
        self._leave_inner(step, costs, stop=stop, cut=cut)

    def _leave_inner(self, step: Step, costs: Sequence[int], *, stop: bool, cut: Resharding | None) -> None:
        assert step == self.next_step, f"step {step} was applied after {self.applied}"
        self.stage, self.applied = Stage.OUTER, step
        self._held, self._ahead, self._summed_in = set(), (), ViewNumber(0)
        if stop:
            self.over = "stop"
        self.reassigned = self._deals is not None and self._deals.applied(step, costs)
        if cut is not None and cut.number > self.cut:
            self.cut = cut.number
            if cut.shards != self.shards:
                self._reshard(step, cut.shards)

    def _reshard(self, step: Step, shards: int) -> None:
        """A shard of the next step is no shard of this one: it has no strategy state, and takes another time."""
        self.shards, self.stateful, self.reassigned = shards, False, True
        self._shard_state = self._all
        self._took.clear()
        if self._deals is not None:
            self._deals.cut(step, shards)

    def begin(self, *, entrance: bool = True, may_end: bool = True, stops: bool = False) -> None:
        """The outer body is over: State(applied + 1) is complete.

        `entrance`: another worker's script could begin here. Only there does the job pause for missing members, because
        they get their state then. `may_end`: training may, if it is over; the script has begun nothing that needs
        another step. `stops`: the script wants no more steps, and waits to learn whether all others have said so, too.
        """
        self.stage, self._may_pause, self._may_end, self._stops = Stage.BETWEEN, entrance, may_end, stops

    def serve(self) -> None:
        """The script begins no step for now, and gives others what they need."""
        self.stage = Stage.DONE

    def leave_loops(self, why: str) -> None:
        """The script has finished its loops or has left them: it runs no more steps."""
        self.over, self.stage = self.over or why, Stage.DONE

    def lose(self) -> bool:
        """The driver found a broken link. True: the machine did not know yet that this view is over."""
        first = self._is_open()
        if first:
            self._open = False
        return first

    def settle(self, *, settled: bool) -> None:
        """Whether all members have the optimizer state that they should have: of the present view, not of one that has
        ended, or the leader would let an owner go too early."""
        self.settled = settled and self._is_open()

    def disown(self, owned: str) -> bool:
        """The driver is about to drop optimizer state, and has `owned` afterwards. False: it must not, because a hello
        may have said that it is here."""
        if not self._is_open():
            return False
        self.owned = owned
        return True

    def _is_open(self) -> bool:
        return self._open and self._offered is None

    def _hold_if_complete(self) -> None:
        plan = self.plan
        if plan is None or self.applied is None or self._looks_back:
            return
        if self.next_step == plan.step and not self._owes(plan):
            self.holds = plan.view.number

    # ---------------------------------------------------------------- views

    def hear(self, orders: Instructions) -> None:
        """A document has come."""
        self.stop_asked = self.stop_asked or orders.stop
        self.end_at, self.save, self.restore = orders.end_at, orders.save, orders.restore
        self.ordered = orders.cut or self.ordered

    def offer(self, plan: Plan, links: Payload = None) -> None:
        """A group is open. A newer plan replaces one that was not taken."""
        self._offered, self._open = (plan, links), True

    def close(self) -> Position:
        """The view is over. Freezes the position for the next hello: see the invariants."""
        promised = max(1, FORMING_US // self.pass_us) if self.pass_us else 1
        self._ahead = self._ahead[:promised]
        self._open, self._frozen, self._offered = False, True, None
        self.settled = not self.owned  # known when the next view has begun
        return self.position

    # ---------------------------------------------------------------- outside the view

    def arrive_state(self, step: Step, state: Payload, ended_in: ViewNumber = ViewNumber(0)) -> bool:
        """State(`step`) has arrived as a whole. False: too late, a hello has already said what was here."""
        if not self.takes_more:
            return False
        self._received, self._received_in = Step(step - 1), ended_in
        if step > 0:
            self.owned = nothing(self.owned)
        self._arrived.append(_Arrived(step, state=state))
        return True

    def arrive_results(self, step: Step, results: Payload, ended_in: ViewNumber = ViewNumber(0)) -> bool:
        """The results of the next step have arrived. False: too late."""
        if not self.takes_more:
            return False
        assert self._received is not None
        assert step == self._received + 1, f"results of step {step} arrived after those of {self._received}"
        self._received, self._received_in = step, ended_in
        self._arrived.append(_Arrived(step, results=results))
        return True

    def expect(self, step: Step) -> None:
        """Results up to those of `step` are on their way."""
        self._expected = max(self._expected, step)

    def _find_out_whether_level(self, now: float) -> None:
        """It is level when it has applied at least one step and everything that is here, and nothing is on its way:
        otherwise members would wait for that.

        Where sending results takes nearly as long as a step, something is always on its way. So after APPROACH_S the
        results of one step may be.
        """
        if self.level or self.held_back or self._followed_since is None or self._received is None:
            return
        missing = self._expected - self._received
        self.level = missing <= 0 or (missing == 1 and now >= self._followed_since + APPROACH_S)
