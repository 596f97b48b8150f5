"""The state machine that takes a worker through training steps. It performs no I/O.

The thread that runs the user's script asks :meth:`Stepper.next` for a task, performs it, and reports the result.
Tensors, links and the script belong to the machine's *driver*: the worker or the simulator. State(s) is the training
state at the start of step s.

In a step, the members run their passes, sum their gradients, and meet in a *barrier*. Then each script runs its
*post-backward code*, such as ``optimizer.step()``. When a view begins, each member reports its progress (its
*position*) to the others in a message called a *hello*. From the hellos, all compute the same *plan* for continuing.

::

              Open(s)                  Pass, Pass, Reduce             apply(s)
    between ───────────► the inner loop of s ───────────────────────────────────► post-backward code
       ▲                                                                               │ begin()
       ├───────────────────────────────────────────────────────────────────────────────┘
       └── leave_loops() ──► done: serves State(s) until the end of training is committed ──► End

A view can end during any task. The driver then calls ``view.mark_broken()`` and asks for the next task. It waits for
the next view and repeats what is still missing. The shards' gradients are kept meanwhile, so summing them again gives
the same bits.

Invariants:

* **A hello stays true.** :meth:`close` reads and freezes the position atomically. Until the next plan is adopted, no
  step is applied, no state is accepted, and only the passes that the hello announces may begin. A running pass may
  finish, because the hello names its shard.
* **A step handed to the post-backward code counts as applied**, because the script cannot be stopped there.
* **State is transferred only between two steps.**
* **A member that takes part in a barrier has all sums of the step** (:meth:`summed`). So a member that is one step
  behind needs only the barrier's result, and the others need not keep the summed gradients for it.
* **Catch-up data comes first.** A joiner catches up by receiving the state and then the results of each later step. It
  applies all of that before it adopts its first plan. Its position counts every received step as applied, because it
  can apply those without help.
* **A step is computed with the plan's shard count, or not at all.** A member *falls back* if its own shard count
  differs, or if its script has run out of memory. From then on it computes nothing, and only sends its state to other
  workers. See ``leader.recutting``.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from orch_core.contracts.cursor import NO_RESHARDING, Fallback, Resharding
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber
from orch_runtime.protocol.sharding.optimizer_holders import nothing
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.sharding.summation_tree import maximal
from orch_runtime.protocol.worker.catch_up_progress import CatchUp
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED, LoopProgress, Stage
from orch_runtime.protocol.worker.state_share import StateShare
from orch_runtime.protocol.worker.step_progress import LastStep, StepProgress
from orch_runtime.protocol.worker.stepper_requests import Departure, Requests
from orch_runtime.protocol.worker.stepper_tasks import (
    ApplyCatchUpStep,
    CheckForNewerCheckpoint,
    End,
    EnterView,
    FallBack,
    LeaveLoops,
    LoadCatchUpState,
    MoveState,
    Open,
    Pass,
    Payload,
    ReceiveState,
    Reduce,
    SaveAlone,
    Task,
    Wait,
)
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.protocol.worker.view_progress import ViewProgress, fetch_task, send_task

REHEARSAL_SHARD = Shard(0)


@dataclass(slots=True)
class Stepper:
    """One worker's step state machine, which tells the script's thread what to do next.

    Its state is divided among helper objects, such as the attributes `loop` and `view`. Callers use a helper's methods
    directly for changes that concern only that helper. This class has the methods that involve several helpers.

    The public attributes may be read at any time, but are changed only through these methods. All of the methods,
    including those of the helpers, must be called under the same lock.
    """

    shards: int  # the shard count of the open or next step

    ended: bool = False  # the end of training is committed
    plan: Plan | None = None  # the newest plan adopted
    resharding_number: int = 0  # of the resharding request in effect
    fallback: Fallback | None = None  # set once the script can compute nothing more

    loop: LoopProgress = field(default_factory=LoopProgress)
    work: StepProgress = field(default_factory=StepProgress)
    requests: Requests = field(default_factory=Requests)
    view: ViewProgress = field(default_factory=ViewProgress)
    last_step: LastStep = field(default_factory=LastStep)
    share: StateShare = field(default_factory=StateShare)
    catch_up: CatchUp = field(default_factory=CatchUp)
    departure: Departure = field(default_factory=Departure)

    # ---------------------------------------------------------------- what may be read at any time

    @property
    def begun(self) -> Step | None:
        """The step that this worker has begun, or None if it is not working on one.

        A step has begun once the script has entered it, or once the worker exchanges state with other members to
        prepare for it. After run.stop(), a member delays that exchange until the leader has chosen the final step.
        """
        if self.fallback is not None:
            return None  # it waits for no member
        return self.share.moving_for if self.loop.entered is None else self.loop.entered

    @property
    def exchanges(self) -> bool:
        """Whether the worker is exchanging state with other members in preparation for the next step.

        The script has not begun that step yet, and may still leave its training loop instead.
        """
        return self.loop.entered is None and self.share.moving_for is not None

    @property
    def position(self) -> Position:
        catch_up = self.catch_up
        owned = self.share.owned
        if catch_up.received is not None and (self.loop.applied is None or catch_up.received > self.loop.applied):
            shards = catch_up.resharding.shards
            return Position(
                catch_up.received, cost=self.work.cost, shards=shards, ended_in=catch_up.ended_in, owned=owned
            )
        subtrees = maximal(self.work.computed, self.shards)
        partials = tuple(tuple(Shard(shard) for shard in range(subtree.lo, subtree.hi)) for subtree in subtrees)
        return Position(
            applied=self.loop.applied,
            partials=partials,
            computing=self.work.computing,
            shard_state=self.share.shards,
            cost=self.work.cost,
            promised=self.work.ahead,
            shards=self.shards,
            ended_in=self.last_step.ended_in,
            summed_in=self.work.summed_in,
            keeps=self.last_step.keeps_sums,
            owned=owned,
            learns=self.work.learns,
            fallback=self.fallback,
            applied_shards=self.last_step.shards,
        )

    @property
    def has_shard_state(self) -> bool:
        """Whether this member holds the sync strategy's state for some shards, possibly the only copy.

        This becomes false after a step in which the member had no shards. By then, it has handed the state to the
        members that took over its shards.
        """
        return self.share.stateful and self.loop.applied not in (None, BEFORE_FIRST_STEP) and bool(self.share.shards)

    def assigned_shards(self, step: Step) -> tuple[Shard, ...]:
        """Return the shards that this member is to compute in `step`, which is the current step or a later one."""
        if self.plan is None or self.view.assignments is None:
            return ()
        if step < self.plan.step or step < self.loop.next_step:
            return ()
        return self.view.assignments.at(step)[self.plan.index]

    def reduce_after(self, shard: Shard) -> Reduce | None:
        """Predict the task of summing gradients that will follow this member's pass over `shard`.

        Return None if that pass is not the member's last one in the step. The prediction is void if the view ends
        first.
        """
        step = self.loop.next_step
        if self.plan is None or self.view.assignments is None or self.missing(step) != (shard,):
            return None
        return Reduce(step, self.view.assignments.at(step), self.plan.index)

    def missing(self, step: Step) -> tuple[Shard, ...]:
        """Return this member's shards in `step` that it has not computed yet."""
        assigned = self.assigned_shards(step)
        computed = self.work.computed
        if not computed or step != self.loop.next_step:
            return assigned
        return tuple([shard for shard in assigned if shard not in computed])  # a list is faster than a generator

    @property
    def _all_shards(self) -> tuple[Shard, ...]:
        return tuple(Shard(shard) for shard in range(self.shards))

    # ---------------------------------------------------------------- what the script's thread does

    def next(self, now: float) -> Task:
        """Return what the thread of the user's script must do next, such as computing a shard or waiting."""
        self.share.moving_for = None
        if self.ended:
            return End()
        may_leave_loops = self.loop.stage is Stage.BETWEEN and self.loop.may_end and self.fallback is None
        if may_leave_loops and self.loop.check_over(self.requests.end_at):
            return LeaveLoops()
        if self.catch_up.queue:
            return self._next_catch_up_task()
        if self.departure.must_save and self._may_save_before_exit:
            self.departure.must_save = False
            return SaveAlone(self.loop.next_step)
        self.catch_up.check_caught_up(now)
        if self.view.offered is not None:
            return self._enter_view()
        if self.view.is_linked and self.plan is not None:
            # A worker that finishes alone stops only at a point from which another worker could resume.
            must_wait = self.plan.alone and self.loop.may_be_saved and self.loop.may_pause
            return Wait() if must_wait else self._next_in_view(self.plan)
        if self.loop.stage is Stage.INNER and self.work.ahead:
            return self.work.begin_pass(self.work.ahead)
        needs_state = self.loop.applied is None and self.catch_up.accepts_data
        if needs_state and self.requests.restore:
            return self.catch_up.begin_restore(self.requests.restore)
        return Wait()

    def adopt(self, task: Task) -> Task:
        """Update this process's state for a `task` that local rank 0 has chosen, and return the task to run here.

        In a worker with several processes, only local rank 0 calls :meth:`next` and :meth:`close`. The other processes
        call this method instead. It fills in the shard assignment of a :class:`Reduce` task, so rank 0 need not send
        that assignment.
        """
        match task:
            case EnterView(plan, links):
                self.view.offer(plan, links)
                return self._enter_view()
            case Reduce(step, _, index):
                assert self.view.assignments is not None
                return Reduce(step, self.view.assignments.at(step), index)
            case LoadCatchUpState(step):
                self.catch_up.received = Step(step - 1)
            case LeaveLoops():
                self.loop.end_reason = self.loop.end_reason or "stop"
        return task

    @property
    def _may_save_before_exit(self) -> bool:
        """Whether the script is at a point where a worker that must exit can write a checkpoint.

        A worker that exits because it has found no leader may also write one after its training loops have ended.
        """
        return self.loop.may_be_saved or (self.departure.gives_up and self.loop.stage is Stage.DONE)

    @property
    def is_save_blocked(self) -> bool:
        """Whether this worker must save its state and exit, but is stuck in work that needs members that are gone."""
        waits_for_members = not self.view.is_linked and self.loop.stage in (Stage.BETWEEN, Stage.INNER)
        has_unfinished_work = self.loop.applied is not None and not self.loop.may_end
        return self.departure.must_save and waits_for_members and has_unfinished_work

    def _next_catch_up_task(self) -> Task:
        arrived = self.catch_up.queue[0]
        if arrived.state is not None:
            return LoadCatchUpState(arrived.step, self.catch_up.queue.popleft().state)
        if self.loop.stage is Stage.BETWEEN:
            return Open(arrived.step, arrived.results)
        if self.work.learns and not self.catch_up.has_rehearsed:
            self.catch_up.has_rehearsed = True
            return Pass(REHEARSAL_SHARD, rehearsal=True)
        return ApplyCatchUpStep(arrived.step, self.catch_up.queue.popleft().results)

    def _enter_view(self) -> Task:
        assert self.view.offered is not None
        plan, links = self.view.offered
        self.view.offered = None
        self.view.must_check_checkpoints = plan.returns
        self.plan = plan
        self.view.assignments = plan.shard_assignments()
        self.view.has_sent_state = False
        missing = self.missing(self.loop.next_step)
        # Keep the promised passes that are still assigned to this member: their strategy state is here.
        self.work.ahead = tuple(shard for shard in self.work.ahead if shard in missing)
        if self.loop.applied is None and plan.me not in plan.without_state:  # the script's own State(0)
            self.loop.applied = Step(plan.step - 1)
            self.shards = plan.shards
            self.share.shards = self._all_shards
        self._update_readiness()
        lost = plan.lost if self.share.stateful and self.loop.next_step == plan.step else ()
        if lost:
            self.work.summed_in = ViewNumber(0)
            # discard strategy state that arrived after the plan had declared it lost
            self.share.shards = tuple(shard for shard in self.share.shards if shard not in lost)
        return EnterView(plan, links, lost)

    def _next_in_view(self, plan: Plan) -> Task:
        """Return the script's next task while the view's links are up.

        Sending other members what they lack comes first, then receiving what this one lacks, and then the step itself.
        """
        step = self.loop.next_step
        if self.view.must_check_checkpoints:
            return CheckForNewerCheckpoint(step)
        if self._has_other_shards(plan):  # a state is complete only at the next batch
            return Open(step) if self.loop.wants_stop else self._fall_back(plan)
        if self.view.must_send(plan):
            return send_task(plan)
        if self.loop.applied is None:
            return ReceiveState(plan.step, plan.index_of(plan.donor))
        if self.loop.stage is Stage.DONE or self.fallback is not None:
            return Wait()
        if step < plan.step:
            return Open(step) if self.loop.stage is Stage.BETWEEN else fetch_task(plan, step)
        is_paused = plan.paused and (step > plan.step or plan.falls_back)
        may_pause = self.loop.may_pause and not self.requests.stop
        if is_paused and may_pause and self.loop.stage is Stage.BETWEEN:
            return Wait(paused=True)
        if plan.view.awaits_main and may_pause:
            return Wait(paused=True)  # also within the step, so that the main worker runs the code that follows it
        awaits_agreement = self.loop.wants_stop and self.requests.end_at is None and not self.requests.stop
        if awaits_agreement and self.loop.stage is Stage.BETWEEN:
            return Wait()
        if moves := self.share.moves(plan, self.view.assignments, step):
            self.share.moving_for = step
            return MoveState(step, moves)
        if self.loop.stage is Stage.BETWEEN:
            return Open(step)
        if missing := self.missing(step):
            return self.work.begin_pass(missing)
        assert self.view.assignments is not None
        return Reduce(step, self.view.assignments.at(step), plan.index)

    def _has_other_shards(self, plan: Plan) -> bool:
        if self.shards == plan.shards:
            return False
        is_at_plan_step = self.loop.applied is not None and self.loop.next_step == plan.step
        is_training = self.loop.stage is not Stage.DONE and not self.loop.end_reason
        return is_at_plan_step and is_training

    def _fall_back(self, plan: Plan) -> Task:
        """Stop computing, because the new view repeats the current step with a different number of shards.

        The script may already have begun the step with the old shards, so it cannot continue. The worker records the
        new number in its training state, and from then on only sends that state to other workers.
        """
        too_few = 0 if self.fallback is None else self.fallback.too_few
        self._abandon(Fallback(plan.shards, too_few, is_adopted=True))
        self._reshard(Step(plan.step - 1), plan.shards)
        self._update_readiness()
        return FallBack(plan.step)

    def _abandon(self, fallback: Fallback) -> None:
        """Discard this worker's passes of the current step, and any data that it has queued for catching up."""
        self.fallback = fallback
        self.work.computing = None
        self.work.clear()
        self.catch_up.abandon(self.loop.applied)

    # ---------------------------------------------------------------- results of tasks

    def found_no_newer_checkpoint(self) -> None:
        """Record that no checkpoint is newer than this worker's state. See :class:`CheckForNewerCheckpoint`."""
        self.view.must_check_checkpoints = False
        self._update_readiness()

    def state_sent(self) -> None:
        """Record that this member has sent the training state or step results that others need to start the view.

        This completes the task :class:`SendState`.
        """
        self.view.has_sent_state = True
        self._update_readiness()

    def adopt_state(
        self,
        step: Step,
        *,
        stateful: bool,
        end_reason: str,
        resharding: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
    ) -> bool:
        """Record that another member has sent the training state for the start of `step`.

        Return False if the view has ended. The caller must then discard that state.

        Args:
            step: The step that begins with the received state.
            stateful: Whether the sync strategy keeps state for each shard.
            end_reason: The reason why training has ended, or an empty string if more steps follow.
            resharding: The request that has set the number of shards of `step`.
            ended_in: The view in which the previous step ended.
        """
        if not self.view.is_open():
            return False
        self.resume_from(step, stateful=stateful, end_reason=end_reason, resharding=resharding, ended_in=ended_in)
        self._update_readiness()
        return True

    def resume_from(
        self,
        step: Step,
        *,
        stateful: bool,
        end_reason: str,
        resharding: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
        shard_state: tuple[Shard, ...] = (),
        owned: str = "",
    ) -> None:
        """Record that this worker now holds the training state for the start of `step`.

        This also works outside a view, for example while a joiner catches up.

        A part of the state may be divided among the members. `shard_state` lists the shards for which this worker got
        the sync strategy's state. `owned` is a bit mask of the parameters for which it got the optimizer state.
        :meth:`adopt_state` describes the other arguments.
        """
        if resharding is not None:
            self.resharding_number = resharding.number
            self.shards = resharding.shards
        self.loop.applied = Step(step - 1)
        self.share.stateful = stateful
        self.loop.end_reason = end_reason
        self.last_step.ended_in = ended_in
        self.last_step.keeps_sums = False
        self.last_step.shards = 0
        self.share.shards = shard_state if stateful else self._all_shards
        self.work.clear()
        if step > 0:  # before the first step no optimizer has a state
            self.share.owned = owned or nothing(self.share.owned)

    def restored(
        self,
        step: Step,
        *,
        stateful: bool,
        resharding: Resharding,
        shard_state: tuple[Shard, ...],
        owned: str = "",
        end_reason: str = "",
    ) -> bool:
        """Record that this worker has read the training state for the start of `step` from a checkpoint.

        Return False if the caller must discard that state. Two events during the read cause this: a member has sent a
        newer state, or this worker has told a new view that it has no state. :meth:`resume_from` describes the
        arguments.
        """
        if not self.catch_up.accepts_data or self.catch_up.has_state:
            return False
        self.resume_from(
            step, stateful=stateful, end_reason=end_reason, resharding=resharding, shard_state=shard_state, owned=owned
        )
        return True

    def exchanged(self, step: Step, shard_state: tuple[Shard, ...]) -> None:
        """Record that the sync strategy's state for reassigned shards has been transferred before `step`.

        `shard_state` lists the shards whose state this member now holds. The call is safe even during a view change:
        the next view relies on the state that the member has reported, and extra state does no harm.
        """
        assert self.plan is not None
        self.share.last_move = (self.plan.view.number, step)
        self.share.shards = shard_state

    def enter(self, *, learns: bool = True) -> None:
        """Record that the script has entered its loop over the shards of the current step.

        `learns` is false for a step without gradients, such as an evaluation. Such a step leaves the sync strategy's
        state unchanged, and a joiner does not use it for a warm-up pass.
        """
        self.loop.stage = Stage.INNER
        self.work.learns = learns

    @property
    def can_fall_back(self) -> bool:
        """Whether a step that runs out of memory could be repeated with more, and thus smaller, shards.

        This is true if the option ``--recut-after`` has reduced the number of shards earlier. The job can then return
        to its original number.
        """
        return self.shards < self.requests.full_shards

    def run_out_of_memory(self) -> None:
        """Record that the script ran out of memory in a pass, so that the step is repeated with smaller shards.

        Call this only if :attr:`can_fall_back` is true.

        Other members may be waiting for passes that this worker will now never finish. The leader learns of the failure
        from the worker's status and starts a new view, which ends their wait.
        """
        self._abandon(Fallback(self.requests.full_shards, too_few=self.shards))

    def summed(self) -> bool:
        """Record that this member has all summed gradients of the current step. Return False if the view has ended.

        Call this before the member enters the barrier in which all members agree that the step is complete.
        """
        if not self.view.is_open():
            return False
        assert self.plan is not None
        self.work.summed_in = self.plan.view.number
        return True

    def apply(
        self,
        step: Step,
        shard_state: tuple[Shard, ...],
        costs: Sequence[int],
        *,
        stop: bool,
        interrupts: bool = False,
        resharding: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
        keeps: bool = False,
    ) -> bool:
        """Mark `step` as applied, just before the script gets the summed gradients and runs its optimizer.

        Args:
            step: The current step.
            shard_state: The shards whose strategy state this member holds after the step.
            costs: The time per pass that each member reported at the end of the step.
            stop: Whether the members end training with this step.
            interrupts: Whether they also end their scripts, because the job was stopped from outside.
            resharding: The newest request to change the number of shards that all members have received. The change
                applies from the next step.
            ended_in: The view in which the members completed the step.
            keeps: Whether the caller keeps the summed gradients until the next step is applied.

        Returns:
            False if the view has ended, in which case the next view finishes the step.
        """
        if not self.view.is_open():
            return False
        self.share.shards = shard_state
        self.last_step.ended_in = ended_in
        self.last_step.keeps_sums = keeps
        self._leave_inner(step, costs, stop=stop, interrupts=interrupts, resharding=resharding)
        self._update_readiness()
        return True

    def apply_catch_up_step(
        self,
        step: Step,
        costs: Sequence[int],
        *,
        stop: bool,
        interrupts: bool = False,
        now: float,
        resharding: Resharding | None = None,
        ended_in: ViewNumber = ViewNumber(0),
    ) -> None:
        """Mark `step` as applied by this joiner, which has received the step's results from a member.

        Unlike :meth:`apply`, this cannot be refused during a view change. A joiner reports every received step as
        applied, so applying one does not contradict its report. :meth:`apply` describes the arguments.
        """
        if self.catch_up.began_at is None:
            self.catch_up.began_at = now
        self.share.shards = ()
        self.last_step.ended_in = ended_in
        self.last_step.keeps_sums = False
        self._leave_inner(step, costs, stop=stop, interrupts=interrupts, resharding=resharding)

    def _leave_inner(
        self, step: Step, costs: Sequence[int], *, stop: bool, interrupts: bool, resharding: Resharding | None
    ) -> None:
        assert step == self.loop.next_step, f"step {step} was applied after {self.loop.applied}"
        self.last_step.shards = self.shards
        self.loop.stage = Stage.OUTER
        self.loop.applied = step
        self.work.clear()
        if stop:
            self.loop.end_reason = self.loop.end_reason or (INTERRUPTED if interrupts else "stop")
        self.last_step.reassigned = self.view.assignments is not None and self.view.assignments.applied(step, costs)
        present = Resharding(self.resharding_number, self.shards)
        resharding = self.requests.resharding_after(present, resharding, learns=self.work.learns)
        self.resharding_number = resharding.number
        if resharding.shards != self.shards:
            self._reshard(step, resharding.shards)

    def _reshard(self, step: Step, shards: int) -> None:
        """Change the number of shards after `step`.

        The measured pass durations and the sync strategy's per-shard state belong to the old shards, and are discarded.
        """
        self.shards = shards
        self.share.stateful = False
        self.last_step.reassigned = True
        self.share.shards = self._all_shards
        self.work.forget_durations()
        if self.view.assignments is not None:
            self.view.assignments.reshard(step, shards)

    def begin(
        self, *, entrance: bool = True, may_end: bool = True, stops: bool = False, starts_epoch: bool = False
    ) -> None:
        """Record that the script is between two steps: it has run all code of one, including the optimizer.

        Args:
            entrance: Whether a new worker could start training at this point of the script. A job with too few members
                pauses only at such points, because new workers can receive the state only there.
            may_end: Whether training may end here, because the script has begun nothing that needs another step.
            stops: Whether the script wants no more steps, and waits to learn whether all other members agree.
            starts_epoch: Whether the next step is the first of an epoch, which a joiner may be waiting for.
        """
        self.catch_up.awaits_epoch = self.catch_up.awaits_epoch and not starts_epoch
        self.loop.stage = Stage.BETWEEN
        self.loop.may_pause = entrance
        self.loop.may_end = may_end
        self.loop.wants_stop = stops

    def _update_readiness(self) -> None:
        plan = self.plan
        if plan is None or self.loop.next_step != plan.step:
            return
        has_usable_state = self.loop.applied is not None and not self.view.must_check_checkpoints
        if has_usable_state and not self._has_other_shards(plan) and not self.view.must_send(plan):
            self.view.ready_in = plan.view.number

    # ---------------------------------------------------------------- the end of a view, and of training

    def close(self) -> Position:
        """End the current view, and return the training progress that this worker reports to the next view's members.

        The report must stay true. So until the script enters the next view, the worker applies no step, accepts no
        state, and starts only the passes that the report announces.
        """
        self.work.limit_promises()
        self.view.is_linked = False
        self.catch_up.is_closed = True
        self.view.offered = None
        self.share.settled = not self.share.owned  # known when the next view has begun
        return self.position

    def end_committed(self) -> None:
        """Record that training is over for all workers, so that the only task from now on is :class:`End`."""
        self.ended = True
        self.catch_up.is_closed = True

    # ---------------------------------------------------------------- outside the view

    def queue_state(
        self, step: Step, state: Payload, ended_in: ViewNumber = ViewNumber(0), resharding: Resharding = NO_RESHARDING
    ) -> bool:
        """Queue the training state for the start of `step`, which this joiner has received from a member.

        Return False if the joiner has already stopped catching up. `ended_in` is the view in which the previous step
        ended, and `resharding` gives the number of shards of `step`.
        """
        if not self.catch_up.accepts_data:
            return False
        if step > 0:
            self.share.owned = nothing(self.share.owned)
        self.catch_up.add_state(step, state, ended_in, resharding)
        return True

    def queue_results(
        self,
        step: Step,
        results: Payload,
        ended_in: ViewNumber = ViewNumber(0),
        resharding: Resharding | None = None,
        *,
        learns: bool = True,
    ) -> bool:
        """Queue the results of `step`, such as its summed gradients, which this joiner has received from a member.

        Return False if the joiner has already stopped catching up.

        `ended_in` is the view in which the step ended. `resharding` is the newest request to change the number of
        shards that all members had received. `learns` is false for a step without gradients.
        """
        if not self.catch_up.accepts_data:
            return False
        in_effect = self.requests.resharding_after(self.catch_up.resharding, resharding, learns=learns)
        self.catch_up.add_results(step, results, ended_in, in_effect)
        return True
