"""The cluster state: all replicated state of a job, as one small versioned value that only the leader writes.

The consensus backend stores it as JSON, and the leader streams that to agents and, without the history, to workers.
Field names are part of that format, so some use older terms: "place" for slot, "life" for incarnation, "cut" for
resharding and "made" for global step.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Any, Literal, TypeVar

from orch_core.contracts.address import host_of
from orch_core.contracts.code_update import CodeUpdate, Hold, UpdateStage
from orch_core.contracts.cursor import Cursor, Resharding, Reshardings
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.device_messages import OutOfService, Rejection
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.host_messages import BadHost, HostFailure, SilentHost
from orch_core.contracts.ids import (
    LARGE_JOB,
    SUBMITTER,
    AgentId,
    CoordinatorId,
    GlobalStep,
    Shard,
    SlotId,
    Step,
    Term,
    ViewNumber,
    WorkerId,
    slot_and_incarnation,
)
from orch_core.contracts.job import NEWEST, UNHEARD, JobSpec, JobStatus
from orch_core.contracts.rollback import Rollback

VIEWS_KEPT = 64
MEMBERS_KEPT = 2048  # in all of `ClusterState.views`; older views become a `PastView`
EVENTS_KEPT = 256
RECOVERIES_KEPT = 256
HAS_LEFT = "has left"  # `Slot.why` for Ending.LEFT

V = TypeVar("V", "ClusterState", "Slot", "Assignment")


def amended(value: V, **fields: object) -> V:
    """Return a copy of `value` with `fields` replaced, or `value` itself if no field would change.

    This is cheaper than ``dataclasses.replace`` for rules that run on every status and rarely change anything.
    """
    if all(getattr(value, name) == new for name, new in fields.items()):
        return value
    return replace(value, **fields)  # type: ignore[arg-type]  # checked by replace itself


class IncarnationState(StrEnum):
    """The lifecycle state of a worker process: starting -> ready -> member -> (leaving ->) gone. Gone is final."""

    STARTING = "starting"
    READY = "ready"
    MEMBER = "member"
    LEAVING = "leaving"
    GONE = "gone"


class Ending(StrEnum):
    """The way in which an incarnation (one worker process) ended."""

    LEFT = "left"  # on purpose
    EVICTED = "evicted"  # removed from a view, or exited by itself to be replaced
    DIED = "died"  # in any other way

    @property
    def is_failure(self) -> bool:
        """Whether replacing the incarnation counts as a restart."""
        return self is Ending.DIED


class MainDuties(IntEnum):
    """The parts of a script in which the main worker does something that no other worker does."""

    NONE = 0
    END = 1
    TRAINING = 2  # and the end


class Cause(StrEnum):
    """The reason why the leader installed a new view."""

    START = "start"
    DEATH = "death"
    SILENCE = "silence"
    UNREACHABLE = "unreachable"
    JOIN = "join"
    LEAVE = "leave"
    BROKEN = "broken"  # links broke but no member is at fault, so the members stay the same
    RESTART = "restart"  # every holder of the state is dead

    @property
    def is_failure(self) -> bool:
        return self in (Cause.DEATH, Cause.SILENCE, Cause.UNREACHABLE, Cause.BROKEN, Cause.RESTART)


@dataclass(frozen=True, slots=True)
class Slot:
    """A worker slot of the job, such as ``w2``, with the state of its newest incarnation."""

    id: SlotId
    worker: WorkerId
    state: IncarnationState
    host: str = ""
    pid: int | None = None
    address: str = ""  # host:port at which peers connect to the worker
    why: str = ""  # a human-readable reason why the incarnation ended
    ended: Ending | None = None  # None if it is not gone, or if an earlier release recorded its end


@dataclass(frozen=True, slots=True)
class ViewMember:
    worker: WorkerId
    address: str


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class View:
    """A numbered membership of the job. Members are ordered by seniority; the "lowest member" is the first."""

    number: ViewNumber
    members: tuple[ViewMember, ...]
    cause: Cause
    reason: str
    at_step: GlobalStep
    at_s: float  # seconds since the job started, on the leader's clock
    fresh: bool = False  # no member is known to hold training state, so start from State(0)
    origin: tuple[WorkerId, ...] = ()  # members of view 1, who hold State(0) unless they hold a newer state
    joined: int = 0  # the number of new members, which are at the end of `members`
    shards: int = 0  # the shard count of a fresh view's first batch
    leaving: tuple[WorkerId, ...] = ()  # members that stay until they have handed over state that only they hold
    rereads: bool = False  # if no member holds state, all exit and their replacements read a checkpoint
    awaits_main: bool = False  # the members begin no training step until the main worker has joined

    @cached_property
    def workers(self) -> tuple[WorkerId, ...]:
        return tuple(member.worker for member in self.members)

    @cached_property
    def worker_set(self) -> frozenset[WorkerId]:
        return frozenset(self.workers)

    @cached_property
    def slots(self) -> frozenset[SlotId]:
        return frozenset(slot_and_incarnation(worker)[0] for worker in self.workers)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The host of each member, in member order."""
        return tuple(host_of(member.address) for member in self.members)


@dataclass(frozen=True, slots=True)
class PastView:
    """An old view of a large job, stored as its difference from the view that followed it."""

    view: View  # without its members, and without its origin if `same_origin`
    members: tuple[tuple[int, int] | ViewMember, ...]  # a pair is a slice of the following view's members
    same_origin: bool = False

    @classmethod
    def of(cls, view: View, following: View) -> "PastView":
        index_of = {member.worker: index for index, member in enumerate(following.members)}
        parts: list[tuple[int, int] | ViewMember] = []
        for member in view.members:
            index = index_of.get(member.worker)
            if index is None or following.members[index].address != member.address:
                parts.append(member)
            elif parts and isinstance(last := parts[-1], tuple) and last[1] == index:
                parts[-1] = (last[0], index + 1)
            else:
                parts.append((index, index + 1))
        same_origin = view.origin == following.origin
        return cls(replace(view, members=(), origin=() if same_origin else view.origin), tuple(parts), same_origin)

    def restore(self, following: View) -> View:
        """Return the complete view."""
        members: list[ViewMember] = []
        for part in self.members:
            members += following.members[part[0] : part[1]] if isinstance(part, tuple) else (part,)
        origin = following.origin if self.same_origin else self.view.origin
        return replace(self.view, members=tuple(members), origin=origin)


@dataclass(frozen=True, slots=True)
class Failure:
    """An error that ends a job with exit code 1 or 2. Only a job's first failure is recorded."""

    worker: WorkerId
    kind: (
        str  # "script" | "guard" | "configuration" | "strategy" | "exit" | "poison" | "drift" | "device" | "checkpoint"
    )
    message: str  # one sentence
    traceback: str = ""
    step: GlobalStep | None = None
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    exit_code: int = 1  # of `orch run`
    at: float = 0.0  # time.time() when it was raised
    local_rank: int | None = None  # the process that has failed, in a worker that has several
    remedy: tuple[str, ...] = ()  # options of `orch run` with which a resumed job gets past it
    exception: str = ""  # the name of its type, if the script has raised one
    script_exit_code: int | None = None  # the number that the script has given to `sys.exit`
    states_equal: bool | None = None  # whether all members had the same state then; None: not compared


@dataclass(frozen=True, slots=True)
class SetupFailure:
    """The error of a new worker that has not reached the training loop, while other workers were training."""

    failure: Failure
    count: int = 1  # of its slot, in a row; 0 once the slot has had a member again


@dataclass(frozen=True, slots=True)
class Training:
    """The dimensions of the script's training loops, known once a worker has called ``batches``."""

    epochs: int
    samples: int  # the length of the data set; 0 for a stream of unknown length
    batch_size: int  # the global batch size
    drop_last: bool = False  # an epoch's last batch is left out if it is smaller
    regular: bool = True  # all epochs seen so far have the same shape
    limit: int | None = None  # the maximum number of steps
    extra: int = 0  # additional steps, because an earlier run read part of an epoch with another batch size

    @property
    def steps(self) -> int | None:
        """The total number of training steps, counted as a DataLoader would, or None if it cannot be predicted."""
        if not (self.regular and self.samples) or self.epochs >= 2**31 - 1:  # a loop that counts no epochs
            return self.limit
        steps = self.epochs * self.batches(self.samples) + self.extra
        return steps if self.limit is None else min(steps, self.limit)

    def batches(self, samples: int) -> int:
        """Return the number of batches that `samples` samples fill, taking `drop_last` into account."""
        whole, rest = divmod(samples, self.batch_size)
        return whole + (1 if rest and not self.drop_last else 0)


@dataclass(frozen=True, slots=True)
class Finished:
    """The result of training, which is the same on all members."""

    steps: GlobalStep
    digest: str  # of State(steps)
    weights_sha256: str
    final: Mapping[str, float | None]  # the last step's logged means; None where not finite
    training: Training
    bit_exact: bool = True
    inexact: str = ""  # why the result is not bit-exact
    stopped: bool = False  # by run.stop(), a `break` or `orch stop`, before the last step
    cursor: Cursor | None = None  # the data position of the step that would come next
    cuts: Reshardings = ()  # each shard count that was used, with its first step
    skipped_steps: str = ""  # in the format of --skip-steps


@dataclass(frozen=True, slots=True)
class Recovery:
    """The duration of each phase of a recovery, in milliseconds, as measured by the lowest member that saw it."""

    view: ViewNumber
    step: GlobalStep
    cause: Cause
    detect_ms: float
    agree_ms: float
    reform_ms: float
    redo_ms: float
    total_ms: float
    repeated_steps: int | None = None  # in a job with a `JobSpec.mode`, if it is known


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the job's history, written as one line of events.jsonl. Only people read its `text`."""

    at: float  # Unix time, seconds
    kind: str  # an `EventKind`'s value, or a kind of another release or of a third-party mode
    text: str
    worker: WorkerId | None = None
    view: ViewNumber | None = None
    step: GlobalStep | None = None
    took_s: float | None = None  # the duration of whatever this event ends, such as a partition
    stacks: str = ""  # thread stacks of a stuck worker; the cluster state keeps only the newest event's
    ends: tuple[str, ...] = ()  # `Partition.ends`, for events about a network partition
    shard: Shard | None = None  # this and `samples`: what the guard holds responsible
    samples: tuple[int, ...] = ()
    host: str | None = None  # the host that the event is about, or on which its worker ran
    cause: str | None = None  # why it happened, as a fixed word such as "SIGBUS"; each kind has its own causes
    workers: tuple[WorkerId, ...] = ()  # if it is about several, such as a view's members or a host's workers
    coordinator: str | None = None
    checkpoint: str | None = None  # its name
    lost_steps: int | None = None  # how many steps have to be computed again
    number: int | None = None  # its position among the leader's events of this run: see `numbered_events`


@dataclass(frozen=True, slots=True)
class Partition:
    """An ongoing network partition.

    `ends` names one slot that is cut off from everything, two slots that cannot reach each other, or one coordinator
    that the leader cannot reach.
    """

    ends: tuple[str, ...]
    since: float  # Unix time, seconds: when it was noticed
    workers: tuple[WorkerId, ...] = ()  # those that filled its slots then


@dataclass(frozen=True, slots=True)
class Death:
    """A record of a worker that a signal killed while it computed a shard. Three on the same shard fail the job."""

    worker: WorkerId
    step: GlobalStep
    shard: Shard
    stuck: bool = False  # its agent killed it because it hung in that shard


@dataclass(frozen=True, slots=True)
class Stuck:
    """A record of a member that others have long waited for, be it slow or hung, or of a worker whose device hangs."""

    worker: WorkerId
    step: Step
    shard: Shard | None  # None if it hangs between the previous step and this one
    at: float  # Unix time, seconds: when the hang was detected
    for_s: float  # the duration of the hang at that time
    replaced: bool = False  # its agent kills it after collecting its stacks
    frame: str = ""  # the innermost stack frame in user code, if known
    told: bool = False  # the event for this hang has been published
    made: GlobalStep = GlobalStep(0)  # the global step at which it hangs
    device: bool = False  # its device hangs, not its script
    shards: tuple[Shard, ...] = ()  # its shards in that step: a device may hang in a pass that the script has left
    outcome: str = ""  # a value of `device_hangs.Outcome`; earlier releases stored a phrase, or nothing


@dataclass(frozen=True, slots=True)
class Assignment:
    """The leader's permission for one agent to start one incarnation (`life`) in one slot (`place`).

    No other agent may start a worker in that slot, and this agent may start no other incarnation there.
    """

    place: SlotId
    agent: AgentId
    life: int


@dataclass(frozen=True, slots=True)
class Replica:
    """A coordinator that the leader has placed next to an agent, which runs it for as long as it is listed."""

    id: CoordinatorId
    agent: AgentId
    host: str  # the agent's name
    address: str  # host:port for workers, agents and the command line
    peer_address: str  # host:port for the other coordinators


@dataclass(frozen=True, slots=True)
class Recutting:
    """The leader's record for ``--recut-after``. See the runtime's `protocol/leader/recutting.py`."""

    workers: int  # as the job was started or last scaled; a drained worker counts as missing
    shards: int  # the full shard count, for that many workers
    missing_since: float | None = None  # Unix time, seconds: since when fewer shards would be faster
    too_few: int = 0  # counts up to this one are not requested, because a pass has run out of memory
    holders: int = 1  # members that keep the state during a fallback


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class ClusterState:
    """The replicated state of a job: its spec, slots, views, checkpoints, events and outcome."""

    job: JobSpec
    started_at: float  # Unix time, seconds
    status: JobStatus = JobStatus.STARTING
    first_step_at: float | None = None  # Unix time, seconds: when step 0 was applied first
    wanted: int = 1  # workers, without the servers
    drained: tuple[SlotId, ...] = ()  # slots that stay empty although a higher one is filled, and removed servers
    draining: tuple[WorkerId, ...] = ()  # workers that were asked to leave and are not gone yet
    places: tuple[Slot, ...] = ()
    views: tuple[View, ...] = ()  # the newest ones: see `history`
    formed: ViewNumber | None = None
    formed_members: tuple[WorkerId, ...] = ()  # kept although the view itself may have left `views`
    partitions: tuple[Partition, ...] = ()  # ongoing network partitions
    refused: tuple[CoordinatorId, ...] = ()  # coordinators that have lost their log, and do not count
    dead: tuple[WorkerId, ...] = ()  # confirmed dead by an agent or an operator
    deaths: tuple[Death, ...] = ()
    stuck: tuple[Stuck, ...] = ()
    stop: str = ""  # "" | "stopped" | "interrupted": members end at one step
    finished: Finished | None = None
    ended: tuple[WorkerId, ...] = ()  # exited 0 after the end: no worker is admitted any more
    end_at: int | None = None  # the step count at which to end: set by run.stop(), or to redo a lost end
    failure: Failure | None = None
    resumed_at: GlobalStep = GlobalStep(0)  # the global step of the checkpoint from which the job resumed
    lost_steps: int = 0
    reached: Step = Step(0)  # the open step, as far as it was known at `reached_at` or the last view change
    reached_evaluations: int = 0  # how many of the steps before `reached` were evaluations
    reached_at: float = 0.0  # Unix time, seconds
    restarts: int = 0
    leader_changes: int = 0
    term: Term = Term(0)  # of the last writer
    recoveries: tuple[Recovery, ...] = ()
    events: tuple[Event, ...] = ()
    events_total: int = 0  # all events so far, so that the agent writes each to events.jsonl once
    views_total: int = 0
    checkpoints: tuple[str, ...] = ()  # names of complete checkpoints, newest last
    save: int = 0  # the number of the newest checkpoint request
    saved: int = 0  # the newest request that was completed
    unsaved: int = 0  # the newest request that a member failed to write
    save_at: float = 0.0  # Unix time, seconds: when the newest request was made
    save_in: ViewNumber = ViewNumber(0)  # the view in which it was made
    assignments: tuple[Assignment, ...] = ()  # none in a job with one agent
    cut: Resharding | None = None  # the newest resharding request
    # views between these numbers may be lost: see `log_recovery`
    forgotten: tuple[ViewNumber, ViewNumber] | None = None
    lineage: tuple[tuple[str, int], ...] = ()  # a single coordinator's starts, each with its last revision
    revision: int = 0  # grows by one with each commit
    version: Literal[1] = 1
    coordinators: tuple[Replica, ...] = ()  # none unless they move: see `coordinator_placement`
    coordinators_total: int = 0  # all that were ever listed, because their ids are not reused
    manager: AgentId | None = SUBMITTER  # with `--on`, the agent that starts the others: see `fleet_placement`
    dashboard: DashboardPlacement | None = None  # None unless it can move: see `dashboard_placement`
    out_of_service: tuple[OutOfService, ...] = ()  # as the agents report them
    rejected: tuple[Rejection, ...] = ()  # joiners that do not fit, which their agents end
    device_hangs: tuple[Stuck, ...] = ()  # the newest workers that were killed because their device hung
    mode_state: str = ""  # the replicated state of the plugin that `JobSpec.mode` names, as JSON
    past_views: tuple[PastView, ...] = ()  # the views before `views`, oldest first
    recutting: Recutting | None = None  # None without `--recut-after`
    rollbacks: tuple[Rollback, ...] = ()  # the newest ones, oldest first
    update: CodeUpdate | None = None  # the newest `orch update`
    findings_from: int = 0  # the guard's findings about earlier steps have become events
    host_failures: tuple[HostFailure, ...] = ()  # the newest ones
    bad_hosts: tuple[BadHost, ...] = ()
    full_disks: tuple[str, ...] = ()  # the hosts whose agents report a full disk
    has_slow_exchange: bool = False  # the event `slow-exchange` has been added
    hardware: tuple[str, ...] = ()  # each `WorkerStatus.hardware` of a member so far, if there are several
    silent_hosts: tuple[SilentHost, ...] = ()  # the newest ones
    slow_reports: tuple[tuple[WorkerId, float], ...] = ()  # members reported as slow, with the seconds last reported
    decisions: tuple[tuple[str, str], ...] = ()  # names and JSON values that the scripts' set-ups have settled
    main_duties: MainDuties = MainDuties.NONE
    main_awaited_at: float | None = None  # Unix time, seconds: since when the members wait for a main worker
    setup_failures: tuple[SetupFailure, ...] = ()  # the newest one of each slot
    deferred_failure: Failure | None = None  # the job stops in order to save its state, and then fails with this
    warnings: tuple[str, ...] = ()  # see `Summary.warnings`
    observers: str = field(default="", repr=False)  # `JobFile.observers`, for the agents of other hosts

    @property
    def reached_step(self) -> GlobalStep:
        """The global step that corresponds to `reached`."""
        return GlobalStep(self.reached - self.reached_evaluations)

    @property
    def active_at(self) -> float:
        """The Unix time at which a leader last recorded an event or a step."""
        return max(self.started_at, self.reached_at, *(event.at for event in self.events[-1:]))

    @property
    def is_large(self) -> bool:
        """Whether the job has, or is about to have, more than LARGE_JOB slots."""
        return max(self.wanted, len(self.places)) > LARGE_JOB

    @property
    def generation(self) -> int:
        """The number of rollbacks so far. Only workers that were started after the last one belong to the job."""
        return self.rollbacks[-1].generation if self.rollbacks else 0

    @property
    def is_rolling_back(self) -> bool:
        """Whether no view has been formed since the last rollback."""
        return bool(self.rollbacks) and (self.formed or 0) <= self.rollbacks[-1].view

    @property
    def feeders(self) -> tuple[ViewMember, ...]:
        """The members from which a joiner may catch up. Those that a rollback has removed may still be running."""
        members = () if self.view is None else self.view.members
        return tuple(m for m in members if m.worker not in self.dead_set) if self.is_rolling_back else members

    @property
    def is_on_trial(self) -> bool:
        """Whether the workers run updated code that has yet to complete a step."""
        return self.update is not None and self.update.stage is UpdateStage.TRYING

    @property
    def hold(self) -> Hold | None:
        """The point at which the members must wait for an update, or None if no update is under way."""
        if self.update is None or not self.update.stage.is_open:
            return None
        step = self.update.step
        return Hold(order=self.save) if step is None else Hold(generation=self.update.generation, step=step)

    @property
    def is_ending(self) -> bool:
        """Whether the job has ended or is about to, so that it needs no new hosts."""
        return self.status.final or self.finished is not None or bool(self.stop) or self.failure is not None

    @property
    def view(self) -> View | None:
        """The current view, or None before the first one."""
        return self.views[-1] if self.views else None

    @cached_property
    def history(self) -> tuple[View, ...]:
        """The last VIEWS_KEPT views, oldest first."""
        views = list(self.views)
        for past in reversed(self.past_views):
            views.insert(0, past.restore(views[0]))
        return tuple(views)

    @cached_property
    def removals_for_links(self) -> tuple[tuple[View, frozenset[SlotId]], ...]:
        """The views of `history` caused by silent or unreachable members, each with the slots that it lost."""
        causes = (Cause.SILENCE, Cause.UNREACHABLE)
        return tuple((new, old.slots - new.slots) for old, new in pairwise(self.history) if new.cause in causes)

    def views_from(self, number: int) -> tuple[View, ...]:
        """Return the views of `history` from `number` on, restoring no past view unless one is among them."""
        views = self.history if self.past_views and self.past_views[-1].view.number >= number else self.views
        return tuple(view for view in views if view.number >= number)

    def with_view(self, view: View) -> "ClusterState":
        """Return a copy of the cluster state with a new current view.

        Every commit carries the whole state, so only the newest views of a large job list all their members. The same
        holds for their events.
        """
        views, past, events = [*self.views, view][-VIEWS_KEPT:], list(self.past_views), self.events
        while len(views) > 2 and sum(len(one.members) for one in views) > MEMBERS_KEPT:
            old = views.pop(0)
            past.append(PastView.of(old, views[0]))
            text = f"view {old.number} has {len(old.members)} members ({old.reason})"
            events = tuple(
                replace(e, text=text, workers=()) if (e.kind, e.view) == (EventKind.VIEW, old.number) else e
                for e in events
            )
        kept = tuple(past[max(0, len(past) + len(views) - VIEWS_KEPT) :])
        return replace(self, views=tuple(views), past_views=kept, views_total=self.views_total + 1, events=events)

    def told(
        self,
        at: float,
        kind: str,
        text: str,
        worker: WorkerId | None = None,
        view: ViewNumber | None = None,
        step: GlobalStep | None = None,
        took_s: float | None = None,
        stacks: str = "",
        ends: tuple[str, ...] = (),
        **fields: Any,
    ) -> "ClusterState":
        """Return a copy of the cluster state with one event appended. The arguments are fields of `Event`."""
        kept = tuple(replace(e, stacks="") if e.stacks else e for e in self.events) if stacks else self.events
        events = (*kept, Event(at, kind, text, worker, view, step, took_s, stacks, ends, **fields))[-EVENTS_KEPT:]
        return replace(self, events=events, events_total=self.events_total + 1)

    def with_events(self, events: Sequence[Event]) -> "ClusterState":
        """Return the cluster state with `events`, which have no stacks, appended. This is faster than `told` each."""
        if not events:
            return self
        return replace(
            self, events=(*self.events, *events)[-EVENTS_KEPT:], events_total=self.events_total + len(events)
        )

    def waiting(self, at: float, cause: str, text: str, worker: WorkerId | None = None) -> "ClusterState":
        """Return the cluster state with an event of the kind "waiting", unless it has one for this cause and worker."""
        is_known = any((one.kind, one.cause, one.worker) == (EventKind.WAITING, cause, worker) for one in self.events)
        return self if is_known else self.told(at, EventKind.WAITING, text, worker, cause=cause)

    def numbered_events(self, first: int = 0) -> list[Event]:
        """Return the events from number `first` on, as far as they are still kept, each with its number."""
        numbered = enumerate(self.events, self.events_total - len(self.events))
        return [replace(event, number=number) for number, event in numbered if number >= first]

    def had_ended(self, at: float) -> bool:
        """Return whether the job had already ended at Unix time `at`."""
        ends = [event.at for event in self.events if event.kind in (EventKind.ENDED, EventKind.FAILED)]
        return self.status.final and at > max(ends, default=self.started_at)

    @cached_property
    def dead_set(self) -> frozenset[WorkerId]:
        return frozenset(self.dead)

    @cached_property
    def slot_of(self) -> Mapping[WorkerId, Slot]:
        """A map from the newest incarnation of each slot to that slot."""
        return {slot.worker: slot for slot in self.places}

    @cached_property
    def slots_by_id(self) -> Mapping[SlotId, Slot]:
        return {slot.id: slot for slot in self.places}

    @cached_property
    def assignment_of(self) -> Mapping[SlotId, Assignment]:
        return {assignment.place: assignment for assignment in self.assignments}

    @cached_property
    def living_members(self) -> tuple[WorkerId, ...]:
        """The members of the current view that are not known to be dead.

        If there are none, training resumes from a checkpoint.
        """
        dead = self.dead_set
        return () if self.view is None else tuple(worker for worker in self.view.workers if worker not in dead)

    @property
    def addresses_of_hosts(self) -> Mapping[str, str]:
        """A map from each host's name to the address on which its live workers listen.

        Names can share an address, because a launcher backend may put several agents on one machine.
        """
        return {p.host: host_of(p.address) for p in self.places if p.address and p.state is not IncarnationState.GONE}

    @property
    def hosts_in_use(self) -> set[str]:
        """The names of the agents that have a coordinator or a worker that is not gone, except the submitting one."""
        hosts = {slot.host for slot in self.places if slot.host and slot.state is not IncarnationState.GONE}
        return hosts | {replica.host for replica in self.coordinators if replica.agent != SUBMITTER}

    @property
    def named_checkpoints(self) -> tuple[str, ...]:
        """The checkpoint names, newest last, without the placeholders NEWEST and UNHEARD."""
        return tuple(name for name in self.checkpoints if name not in (NEWEST, UNHEARD))

    @property
    def begins_anew(self) -> bool:
        """Whether the current view is a restart (a fresh view other than the first) that is not formed yet."""
        view = self.view
        return view is not None and view.fresh and view.number > 1 and self.formed != view.number

    @property
    def loses_steps(self) -> bool:
        """Whether steps may have been lost since the last formed view.

        That is the case if a later view is a restart or has none of the formed view's members. The number of lost steps
        is known only when one of the later views is formed.
        """
        since, formed = self.views_from((self.formed or 0) + 1), {*self.formed_members}
        return any(
            (view.fresh and view.number > 1) or (self.formed and all(m.worker not in formed for m in view.members))
            for view in since
        )

    @property
    def filled(self) -> tuple[Slot, ...]:
        """The slots that have a live worker or will get one, excluding those vacated for good."""
        wanted_slots = self.wanted_slot_set
        return tuple(slot for slot in self.places if slot.state is not IncarnationState.GONE or slot.id in wanted_slots)

    @property
    def wanted_slots(self) -> tuple[SlotId, ...]:
        """The ids of the slots that should be filled, including servers."""
        return _wanted_slots(self.wanted, self.job.servers, self.drained)

    @cached_property
    def wanted_slot_set(self) -> frozenset[SlotId]:
        return frozenset(self.wanted_slots)

    @property
    def worker_slots(self) -> tuple[SlotId, ...]:
        """The ids of the worker slots that should be filled: the lowest `wanted` ones that are not drained."""
        return _wanted_slots(self.wanted, 0, self.drained)

    @cached_property
    def _draining_set(self) -> frozenset[WorkerId]:
        return frozenset(self.draining)

    def sends_away(self, worker: WorkerId) -> bool:
        """Return whether `worker` must leave, because it is being drained or its slot is no longer wanted."""
        return worker in self._draining_set or slot_and_incarnation(worker)[0] not in self.wanted_slot_set


@lru_cache(16)
def _wanted_slots(workers: int, servers: int, drained: tuple[SlotId, ...]) -> tuple[SlotId, ...]:
    empty = {*drained}
    lowest = [slot for i in range(workers + len(drained)) if (slot := SlotId(f"w{i}")) not in empty][:workers]
    return (*lowest, *(slot for i in range(servers) if (slot := SlotId(f"s{i}")) not in empty))
