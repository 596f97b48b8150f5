"""The data that a worker's threads share, and the lock that protects it.

The data includes :class:`Stepper`, the state machine that chooses the next task of the script's thread. The control
thread talks to the leader, and is woken as soon as there is something to report. On a joiner, a third thread receives
the state and the results of steps. These are typical calls::

    script's thread     task = bridge.next(); with bridge as stepper: stepper.work.pass_finished(...)
    control thread      position = bridge.close(); bridge.offer(plan, group)
    receiving thread    bridge.queue_state(...); bridge.queue_results(...)
"""

import copy
import math
import queue
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Concatenate, NoReturn

import torch
from msgspec import Struct, field
from msgspec.structs import replace

from orch_core.contracts.cluster_state import Failure, Finished, MainDuties, Training
from orch_core.contracts.code_update import Hold
from orch_core.contracts.cursor import Cursor, ExchangeKind, Reshardings, planned_resharding
from orch_core.contracts.guard import Finding
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobSpec
from orch_core.contracts.rollback import Comparisons
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.local.resource_limits import spare_bytes
from orch_runtime.messages.status import BlockStatus, MissedWork
from orch_runtime.messages.step_profile import StepProfile
from orch_runtime.protocol.checkpoint.part_writers import News
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.main_readiness import AWAITS_MAIN
from orch_runtime.protocol.worker.member import EVICTED
from orch_runtime.protocol.worker.step_progress import StepProgress
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.stepper_tasks import ApplyCatchUpStep, End, Pass, Reduce, Task, Wait
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.state.state_difference import OwnTensors
from orch_runtime.worker.view.request_links import RequestLinks
from orch_runtime.worker.view.state_sender import StateSender

APPLIED_KEPT = 32
ARRIVED_BYTES = 256 << 20  # the size of received results that may wait for a joiner's script, or more if memory is free


@dataclass(frozen=True, slots=True)
class Announcement:
    """The description of its model and hardware that a worker reports once, when it is ready to become a member."""

    fingerprint: str
    model: tuple[str, ...]
    training: Training | None  # None: it joins a running job, and gets the loop settings with the state
    store: int = 1  # the id of its checkpoint store: see Hello
    hardware: str = ""  # its CPU and its accelerators, whether or not `fingerprint` has them


@dataclass(frozen=True, slots=True)
class Lost:
    """A report of a broken link, from the thread that runs the script to the thread that talks to the leader."""

    view: ViewNumber
    peer: int | None  # index in the view
    silent: bool = False  # the peer went silent instead of closing the link
    quiet: frozenset[int] = frozenset()  # the indices of other members that have gone silent


class ScriptStatus(Struct, frozen=True):
    """The information that the script's thread provides for this worker's status reports to the leader.

    Instances are immutable, so every step creates a new one. This is a msgspec Struct because a dataclass would be too
    slow for that. A field goes to the leader if :class:`WorkerStatus` has one with the same name.
    """

    announcement: Announcement | None = None
    training: Training | None = None
    activity: str = ""
    in_trial: bool = False  # ends with the activity in `activity`
    is_local: bool = False  # the newest step that an adapter has announced exchanges no gradients
    epoch: int = 0
    cursor: Cursor | None = None  # of the next step, or the open one
    means: Mapping[str, float] = field(default_factory=dict)
    evaluated: Mapping[str, float] = field(default_factory=dict)  # the newest value of each name
    evaluated_at: GlobalStep | None = None
    left: Step | None = None
    stops: Step | None = None  # the script wants to stop after this step, and awaits the others' answer
    newcomer: bool = False  # it joined in the middle of an epoch, and has not begun one itself
    mismatched_peer: WorkerId | None = None  # a member whose script was at another position in the open step
    paused: bool = False  # it waits for more members
    saved: tuple[str, int] | None = None  # the newest checkpoint that it completed, and the request number
    unsaved: tuple[int, str] | None = None  # the newest save request for which it could not write its part, and why
    warnings: tuple[str, ...] = ()  # about the checkpoints that it has written
    reopened_store: int = 0  # the id of a checkpoint store that has not worked at the announcement
    is_saving: bool = False  # the script has failed or is held, and its state is being saved
    exit_checkpoint: str = ""  # the checkpoint with its whole state, saved because the process is exiting
    starts_anew: bool = False  # it could not read any checkpoint
    read_error: str = ""  # why no checkpoint could be read, if one may exist
    owned_bytes: int = 0  # of the parameters whose optimizer state is here
    blocks: BlockStatus | None = None  # None in a job without partitioned weights
    block_copies: int = 0  # this and the next two: see `WorkerStatus`
    fits_stand_in: bool = False
    fits_in_view: ViewNumber | None = None
    read_older: bool = False  # it restored an older checkpoint, because the newest was unreadable
    done: Finished | None = None
    first_step_at: float | None = None
    applied_at: tuple[float, ...] = ()  # time.monotonic() of the newest applied steps, oldest first
    device: torch.device | None = None  # the accelerator that has the model's parameters, if any
    unwritten: tuple[str, str] | None = None  # the tag of the newest save that failed on a local rank above 0, and why
    comparisons: Comparisons = Comparisons()
    held: Hold | None = None  # this and `held_digest`: see `WorkerStatus`
    held_digest: str = ""
    findings: tuple[Finding, ...] = ()  # the guard's newest findings
    slow_exchange: str = ""
    profile: StepProfile | None = None
    phases_ms: Mapping[str, float] = field(default_factory=dict)
    main_duties: MainDuties = MainDuties.NONE
    missed_work: MissedWork | None = None
    decisions: Mapping[str, str] = field(default_factory=dict)  # the decisions that this worker knows or proposes
    writes_frozen: bool = False  # as a joiner, its script has changed a frozen weight of which it had no copy


def takes_fields_of[**Fields](
    struct: Callable[Fields, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, Fields], None]]:
    """Return a decorator that tells the type checker that a method's keywords are the fields of `struct`."""
    return lambda method: method


@dataclass(frozen=True, slots=True)
class Reading:
    """A consistent snapshot of the script's progress, for the thread that reports to the leader."""

    position: Position
    status: ScriptStatus
    holds: ViewNumber | None  # the newest view whose state it holds
    held_evaluations: int  # `Cursor.evaluations` when that view began
    begun: Step | None  # the step that it is in, or before which it already exchanges state
    exchanges: bool  # it exchanges state for `begun`, but its script has not reached that step
    shards: tuple[Shard, ...]  # assigned to it in the open step
    pass_us: int  # the duration of one pass; 0: not known
    has_shard_state: bool  # it holds the sync strategy's state for some shards
    settled: bool  # sharded optimizer state is with its intended owners
    follows: bool  # it is a joiner: it received its state outside a view
    is_caught_up: bool  # the joiner has caught up with the members


class Ended(Exception):
    """The exception that tells the script's thread that training is over and that it will get no more tasks."""


def _stay(code: int, why: str) -> None:
    raise AssertionError(f"no exit handler is set: {why}")


class ControlBridge:
    """The state that a worker's threads share, protected by a lock.

    One thread runs the script, the *control thread* talks to the leader, and on a joiner a third thread receives the
    training state.

    A `with` statement on this object takes the lock and gives the :class:`Stepper`, the state machine that decides what
    the script's thread does next. The callback `wake` tells the control thread to look for changes at once. It must not
    block.
    """

    def __init__(
        self,
        shards: int,
        wake: Callable[[], None] = lambda: None,
        *,
        balances_by_speed: bool = True,
        reshardings: Reshardings = (),
    ) -> None:
        self.wake = wake
        self.leave: Callable[[int, str], None] = _stay  # ends the process
        self.note_join_problem: Callable[[str], None] = lambda why: None  # for the agent, which tells the leader
        self.feeds = StateSender()  # the joiners that catch up from this worker
        self.request_links = RequestLinks()  # for reading partitioned weights
        self.own_tensors = OwnTensors()  # what this worker need not receive when it joins
        self.stands_at = GlobalStep(0)  # the job's global step, as the leader last reported it
        self.main_prepares = False  # the main worker's script has yet to reach its training loop
        self.has_leavers = False  # this and `fails_at_end`: see `Instructions`
        self.fails_at_end = False
        self.busy: Collection[WorkerId] = ()  # see `Instructions`
        self._busy_until = -math.inf  # when `busy` last had a member
        self.decided: Mapping[str, str] = {}  # the decisions in the newest cluster state
        self._stepper = Stepper(shards, work=StepProgress(balances_by_speed=balances_by_speed))
        self._reshardings = reshardings  # the reshardings that `--shards` plans
        self._changed = threading.Condition()
        self._waiting = 0  # the number of threads that wait for `_changed`
        self._group: PeerGroup | None = None  # offered and not yet taken
        self._status = ScriptStatus()
        # The cursor after the last step that this joiner has received, which its position includes.
        self._received_cursor: Cursor | None = None
        self._held_evaluations = 0
        self._lost: Lost | None = None
        self._job_runs: bool | None = None  # the job has a view or a checkpoint; None: no cluster state yet
        self.news = News()  # for the checkpoint writer; replaced, never changed
        self.failing_messages = queue.SimpleQueue[object]()  # for `FailureSave`; at most two from each local rank
        self._is_failing = False
        self.on_failure: Callable[[Failure], None] = lambda failure: None  # gets the failure in each cluster state
        self._sizes: dict[Step, int] = {}  # of results that wait for the script, in bytes
        self._news: tuple[ViewNumber | None, bool, bool] = (None, False, True)

    @classmethod
    def of(cls, spec: JobSpec) -> ControlBridge:
        return cls(spec.shards, balances_by_speed=spec.deal != "equal", reshardings=spec.cuts)

    def __enter__(self) -> Stepper:
        self._changed.acquire()
        return self._stepper

    def __exit__(self, *_: object) -> None:
        self._wake_if_there_is_news()
        if self._waiting:  # a step passes here ten times, usually without any waiter
            self._changed.notify_all()
        self._changed.release()

    def _wait(self, patience_s: float | None = None) -> bool:
        """Wait until another thread changes the shared state, and return True. The caller must hold the lock.

        Return False if `patience_s` seconds pass first.
        """
        self._waiting += 1
        try:
            return self._changed.wait(patience_s)
        finally:
            self._waiting -= 1

    def _wake_if_there_is_news(self) -> None:
        news = (self._stepper.view.ready_in, self._stepper.catch_up.is_caught_up, self._stepper.share.settled)
        if news != self._news:
            if news[0] != self._news[0] and self._status.cursor is not None:
                self._held_evaluations = self._status.cursor.evaluations
            self._news = news
            self.wake()

    # ---------------------------------------------------------------- the script's thread

    def next(self) -> Task:
        """Wait for the next task of the script's thread, such as a pass. Raises Ended when training is over."""
        while (task := self.next_within(None)) is None:
            pass
        return task

    def next_within(self, patience_s: float | None) -> Task | None:
        """Wait until the script's thread has something to do, such as a pass, and return that task.

        Return None if no other thread changes the shared state for `patience_s` seconds. Raises Ended when training is
        over.
        """
        with self as stepper:
            while True:
                match task := stepper.next(time.monotonic()):
                    case Wait(paused):
                        if paused:
                            self._report_paused()
                        self._wake_if_there_is_news()
                        if not self._wait(patience_s):
                            return None
                        continue
                    case End():
                        raise Ended
                    case ApplyCatchUpStep(step):
                        self._sizes.pop(step, None)
                    case Pass() | Reduce() if self._status.paused:
                        self.clear_activity()
                return task

    def agreed(self, place: str, change: Callable[[Stepper], bool]) -> bool:
        """Call `change` with the worker's state machine under the lock, and return its result.

        `change` returns False if the state machine refuses the change because the view has ended. If the worker has
        several processes, they wait for each other here and all get the same result. `place` is a label for that wait,
        such as "applying a step".
        """
        with self as stepper:
            return change(stepper)

    def adopt(self, place: str, cursor: Cursor, change: Callable[[Stepper], bool]) -> bool:
        """Tell the worker's state machine about a received training state, and return whether it accepts the state.

        The callback `change` updates the state machine, and `place` is a label for this call, as in :meth:`agreed`. On
        success, the position in the data is set to `cursor` under the same lock. Without that, a status report between
        the two updates could give the leader a wrong step number.
        """

        def with_cursor(stepper: Stepper) -> bool:
            if is_accepted := change(stepper):
                self.tell(cursor=cursor)
            return is_accepted

        return self.agreed(place, with_cursor)

    def _report_paused(self) -> None:
        plan = self._stepper.plan
        assert plan is not None
        activity = f"paused: {len(plan.view.members)} of {plan.min_workers} workers"
        activity = "paused: a new worker joins" if plan.view.awaits_joiner else activity
        activity = AWAITS_MAIN if plan.view.awaits_main else activity
        if self._status.activity != activity:
            self._status = replace(self._status, activity=activity, in_trial=False, paused=True)
            self.wake()

    def job_runs(self) -> bool:
        """Return whether the job already had a view or a checkpoint before this worker was ready to train.

        This blocks until the worker has heard from the leader for the first time.
        """
        with self._changed:
            while self._job_runs is None and not self._stepper.ended:
                self._wait()
            return bool(self._job_runs)

    def wait_until(self, is_so: Callable[[], bool]) -> None:
        """Block until `is_so()` is true or training is over. Test it again after each update from the leader."""
        with self._changed:
            while not (is_so() or self._stepper.ended):
                self._wait()

    def await_decision(self, name: str, timeout_s: float) -> None:
        """Wait at most `timeout_s` until the leader has committed a job-wide value for `name`.

        This also works after training has ended.
        """
        deadline = time.monotonic() + timeout_s
        with self._changed:
            while name not in self.decided and (left_s := deadline - time.monotonic()) > 0:
                self._wait(left_s)

    def add_decisions(self, values: Mapping[str, str], *, are_final: bool) -> None:
        """Record named values on which all workers must agree.

        If `are_final` is true, the leader has committed the values, and they replace any earlier ones. Otherwise they
        are this worker's proposals, which are ignored for names that already have a value.
        """
        with self._changed:
            known = self._status.decisions
            self.tell(decisions={**known, **values} if are_final else {**values, **known})
            self.decided = values if are_final else self.decided

    def lose(
        self, view: ViewNumber, peer: int | None, *, silent: bool = False, quiet: frozenset[int] = frozenset()
    ) -> None:
        """Report a broken link that the script's thread has found, and mark the view as broken."""
        with self as stepper:
            first = stepper.view.mark_broken()
            if first:
                self._lost = Lost(view, peer, silent, quiet)
        if first:
            self.wake()

    def applied(self, means: Mapping[str, float], cursor: Cursor) -> None:
        """Record the time and the logged means of a finished step. `cursor` is the next step's position in the data."""
        with self._changed:
            status = self._status
            applied_at = (*status.applied_at[-APPLIED_KEPT:], time.monotonic())
            first_step_at = status.first_step_at or time.time()
            self._status = replace(
                status, means=means, cursor=cursor, first_step_at=first_step_at, applied_at=applied_at
            )

    def evaluated(self, values: Mapping[str, float], step: GlobalStep) -> None:
        """Record evaluation results for the weights after `step` global steps, to be sent in the worker's status."""
        with self._changed:
            self._status = replace(self._status, evaluated={**self._status.evaluated, **values}, evaluated_at=step)
            is_over = self._status.done is not None
        if is_over:
            self.wake()

    @takes_fields_of(ScriptStatus)
    def tell(self, **changes: Any) -> None:
        """Update fields of :class:`ScriptStatus`, which the control thread sends to the leader in the next status."""
        if "activity" in changes:
            changes.setdefault("in_trial", False)
        with self._changed:
            self._status = replace(self._status, **changes)

    def clear_activity(self) -> None:
        """Stop reporting to the leader that this worker's script is paused or waiting for something."""
        if self._status.activity:  # only the script's thread writes it
            self.tell(activity="", paused=False)

    @takes_fields_of(ScriptStatus)
    def tell_now(self, **changes: Any) -> None:
        """Update fields of :class:`ScriptStatus`, and wake the control thread so that it sees them at once."""
        self.tell(**changes)
        self.wake()

    def deliver_failing(self, message: object) -> None:
        """Queue `message` for `FailureSave`, the object that saves a checkpoint after the script has failed.

        The first call also marks this worker as saving in its status, so that the leader waits for the checkpoint. Any
        thread may call this.
        """
        with self._changed:
            if not self._is_failing:
                self._is_failing = True
                self._status = replace(self._status, is_saving=True)
        self.failing_messages.put(message)

    def give_way(self, why: str) -> NoReturn:
        """Exit because this process cannot continue with the other members. The agent starts a replacement.

        The leader shows `why` to the user, and limits how often this may happen in a row.
        """
        self.note_join_problem(why)
        self.restart(why)

    def restart(self, why: str) -> NoReturn:
        """Exit so that the agent starts a replacement. Unlike with :meth:`give_way`, the caller limits the attempts."""
        self.leave(EVICTED, why)
        raise AssertionError("the process did not exit")

    def end_with(self, checkpoint: str) -> NoReturn:
        """Report that `checkpoint` has this worker's state, and block until the process ends.

        The control thread ends the process once the leader knows of the checkpoint.
        """
        self.tell_now(exit_checkpoint=checkpoint)
        while True:
            time.sleep(3600)

    # ---------------------------------------------------------------- a joiner's link

    def await_room(self) -> None:
        """Block while a joiner's queue of received step results is full, to limit its memory use.

        The queue can fill up because the joiner's first pass may take a minute if it compiles the model.
        """
        with self._changed:
            while self._is_full() and self._stepper.catch_up.accepts_data:
                self._wait()

    def _is_full(self) -> bool:
        waiting = sum(self._sizes.values())
        return waiting > ARRIVED_BYTES and waiting > spare_bytes()

    def queue_state(self, state: Snapshot) -> bool:
        """Queue the training state that this joiner has received from a member, for its script to load.

        Return True if it was queued, and False if the joiner has already stopped catching up.
        """
        with self as stepper:
            if is_accepted := stepper.queue_state(state.step, state, state.ended_in, state.resharding):
                self._received_cursor = state.history.cursor
            return is_accepted

    def queue_results(self, results: Results, size: int) -> bool:
        """Queue a step's results that this joiner has received from a member, for its script to apply.

        `size` is their size in bytes. Return True if they were queued, and False if the joiner has already stopped
        catching up.
        """
        step = results.step
        cursor = results.parts[0].cursor
        resharding = results.resharding
        is_training_step = cursor is None or cursor.kind is ExchangeKind.STEP
        with self as stepper:
            self._sizes[step] = size
            if cursor is not None:
                resharding = (
                    planned_resharding(self._reshardings, cursor, step, stepper.catch_up.resharding.number)
                    or resharding
                )
            if not stepper.queue_results(
                step, results, ViewNumber(results.ended_in), resharding, learns=is_training_step
            ):
                return False
            if cursor is not None and is_training_step:
                self._received_cursor = cursor.after_iteration()
            elif (before := self._received_cursor) is not None and not is_training_step:
                self._received_cursor = copy.replace(before, evaluations=before.evaluations + 1)
            return True

    # ---------------------------------------------------------------- the control thread

    def offer(self, plan: Plan, group: PeerGroup | None = None) -> None:
        """Hand a new view to the script's thread.

        `plan` describes the view and each member's work. `group` holds the links to the other members, and is None if
        this worker is the only member.
        """
        with self as stepper:
            stepper.view.offer(plan, group)
            self._group = group
            self._lost = None

    def close(self) -> Position:
        """Close the links of the current view, stop the script from advancing, and return how far it has come."""
        with self as stepper:
            taken = not stepper.view.has_offer
            group, self._group = self._group, None
            position = stepper.close()
        if group is not None:
            if taken:
                group.abort()
            else:
                group.close()  # the script has never seen it
        return position

    def end(self) -> None:
        """Mark training as over, so that the script's thread stops waiting for tasks."""
        with self as stepper:
            stepper.end_committed()

    def set_instructions(
        self,
        instructions: Instructions,
        *,
        job_runs: bool,
        living: Collection[WorkerId] | None = None,
        awaits: bool = False,
    ) -> None:
        """Pass the leader's instructions, such as to save or stop, to the script's thread and checkpoint writer.

        `job_runs` is true if the job already has a view or a checkpoint. `living` lists the members that are still
        alive. `awaits` is true if the job expects more workers to join.
        """
        is_trying_update = instructions.hold is not None and instructions.hold.is_trial
        self.news = News(
            instructions.save,
            living,
            awaits,
            instructions.rollbacks,
            is_trying_update,
            instructions.stop,
            instructions.too_few,
            instructions.is_preempted,
        )
        self.has_leavers = instructions.has_leavers
        self.fails_at_end = instructions.fails_at_end
        if self.busy:
            self._busy_until = time.monotonic()
        self.busy = instructions.busy
        if instructions.writes_frozen:
            self.own_tensors.must_copy.set()
        if instructions.failure is not None:
            self.on_failure(instructions.failure)
        with self as stepper:
            if self._job_runs is None or (job_runs and self._status.announcement is None):
                self._job_runs = job_runs
            stepper.requests.set_instructions(instructions)

    def unexcused_s(self, waited_s: float) -> float:
        """Return how much of a wait for other members, which has lasted `waited_s`, no busy member can explain."""
        return 0.0 if self.busy else min(waited_s, time.monotonic() - self._busy_until)

    def read(self) -> Reading:
        with self._changed:
            stepper = self._stepper
            position = self._stepper.position
            is_behind = position.applied != stepper.loop.applied
            return Reading(
                position,
                replace(self._status, cursor=self._received_cursor) if is_behind else self._status,
                stepper.view.ready_in,
                self._held_evaluations,
                stepper.begun,
                stepper.exchanges,
                stepper.assigned_shards(stepper.loop.next_step),
                stepper.work.pass_us,
                stepper.has_shard_state,
                stepper.share.settled,
                stepper.catch_up.has_state,
                stepper.catch_up.is_caught_up,
            )

    def take_lost(self) -> Lost | None:
        with self._changed:
            lost, self._lost = self._lost, None
            return lost
