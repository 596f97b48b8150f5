"""The cluster state: everything that a job's coordinators replicate, as one small value that only the leader writes.

The consensus backend stores the cluster state as JSON. The leader streams it to the agents, and streams a copy without
the history to the workers.

A *slot* is a numbered position for a worker, such as ``w2``. An *incarnation* is one process in a slot, such as
``w2.3``. A *view* is a numbered list of the workers that train together, which are its *members*. A view is *formed*
once all its members hold the training state. docs/reference/glossary.md explains the other terms.

Field names are part of the stored format, so some use older terms: "place" for slot, "life" for incarnation, "cut" for
a change of the shard count, and "made" for global step.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Any, Literal

from orch_core.contracts.address import host_of
from orch_core.contracts.code_update import CodeUpdate, Hold, UpdateStage
from orch_core.contracts.cursor import Cursor, Resharding, Reshardings
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.device_messages import OutOfService, Rejection
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.handover import Handover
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
MEMBERS_KEPT = 2048  # the limit for all `ClusterState.views` together; older views are stored as `PastView`
EVENTS_KEPT = 256
RECOVERIES_KEPT = 256
HAS_LEFT = "has left"  # `Slot.why` for Ending.LEFT


def replace_if_changed[V: ("ClusterState", "Slot", "Assignment")](value: V, **fields: object) -> V:
    """Return a copy of `value` with `fields` replaced, or `value` itself if no field would change.

    This is cheaper than ``dataclasses.replace`` for frequent updates that rarely change anything.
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

    LEFT = "left"  # the worker left the job on purpose
    EVICTED = "evicted"  # removed from a view, or exited by itself to be replaced
    DIED = "died"  # the worker ended in any other way

    @property
    def is_failure(self) -> bool:
        """Whether the worker died, as opposed to leaving the job or being removed from it."""
        return self is Ending.DIED


class MainDuties(IntEnum):
    """The parts of a script in which the main worker (slot w0) has tasks of its own, such as saving or logging."""

    NONE = 0
    END = 1
    TRAINING = 2  # both during training and at the end of the script


class Cause(StrEnum):
    """The reason why the leader installed a new view."""

    START = "start"
    DEATH = "death"
    SILENCE = "silence"
    UNREACHABLE = "unreachable"
    JOIN = "join"
    LEAVE = "leave"
    BROKEN = "broken"  # links broke but no member is at fault, so the members stay the same
    RESTART = "restart"  # every worker that held the training state has died

    @property
    def is_failure(self) -> bool:
        return self in (Cause.DEATH, Cause.SILENCE, Cause.UNREACHABLE, Cause.BROKEN, Cause.RESTART)


@dataclass(frozen=True, slots=True)
class Slot:
    """A numbered position for a worker, such as ``w2``, with the state of the newest process in that position."""

    id: SlotId
    worker: WorkerId
    state: IncarnationState
    host: str = ""
    pid: int | None = None
    address: str = ""  # host:port at which peers connect to the worker
    why: str = ""  # a human-readable reason why the incarnation ended
    ended: Ending | None = None  # None while the worker exists, or if an earlier release recorded its end


@dataclass(frozen=True, slots=True)
class ViewMember:
    """One of the workers that train together in a :class:`View`.

    Attributes:
        worker: The worker's id, such as ``w2.1``.
        address: The ``host:port`` at which other workers connect to this worker.
    """

    worker: WorkerId
    address: str


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class View:
    """A numbered list of the workers that train together, which are called the view's members.

    The leading coordinator creates a new view whenever a worker joins, leaves or dies.

    Attributes:
        number: The view's number. The first view has number 1, and later views have higher numbers.
        members: The workers in the view, beginning with the worker that has been a member longest.
        cause: The kind of change that led to the view, such as ``"start"``, ``"death"`` or ``"join"``.
        reason: A human-readable description of the change that led to the view.
        at_step: The training step that the job had reached when the view was created, as far as the leader knew.
        at_s: The time at which the view was created, in seconds since the job started, on the leader's clock.
        fresh: Whether training starts from the script's initial state, because no member is known to hold a state.
        origin: The members of view 1, which hold at least the initial training state.
        joined: The number of new members. The new members are the last entries of `members`.
        shards: If `fresh` is true, the number of shards (micro-batches) into which the first batch is divided.
        leaving: The members that will exit once they have handed over state that no other member holds.
        rereads: Whether the members must exit if none has the training state, so that new workers load a checkpoint.
        awaits_main: Whether training pauses until the main worker, which is the worker in slot ``w0``, has joined.
        awaits_joiner: Whether training pauses before the next batch, so that a waiting worker can join there.
        drained_servers: The number of the job's parameter servers that were removed and will not be replaced.
    """

    number: ViewNumber
    members: tuple[ViewMember, ...]
    cause: Cause
    reason: str
    at_step: GlobalStep
    at_s: float
    fresh: bool = False
    origin: tuple[WorkerId, ...] = ()
    joined: int = 0
    shards: int = 0
    leaving: tuple[WorkerId, ...] = ()
    rereads: bool = False
    awaits_main: bool = False
    awaits_joiner: bool = False
    drained_servers: int = 0

    @cached_property
    def workers(self) -> tuple[WorkerId, ...]:
        """The ids of the members, in the order of `members`."""
        return tuple(member.worker for member in self.members)

    @cached_property
    def worker_set(self) -> frozenset[WorkerId]:
        """The ids of the members as a set, for fast membership tests."""
        return frozenset(self.workers)

    @cached_property
    def slots(self) -> frozenset[SlotId]:
        """The ids of the slots that the members occupy, such as ``w2`` for the worker ``w2.1``."""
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
    def of(cls, view: View, following: View) -> PastView:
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
        """Rebuild the complete view from the stored difference and the view that followed it."""
        members: list[ViewMember] = []
        for part in self.members:
            members += following.members[part[0] : part[1]] if isinstance(part, tuple) else (part,)
        origin = following.origin if self.same_origin else self.view.origin
        return replace(self.view, members=tuple(members), origin=origin)


@dataclass(frozen=True, slots=True)
class Failure:
    """An error that ends a job with exit code 1 or 2. Only a job's first failure is recorded."""

    worker: WorkerId
    # "script", "guard", "configuration", "strategy", "exit", "poison", "drift", "device", "checkpoint" or "join"
    kind: str
    message: str  # one sentence
    traceback: str = ""
    step: GlobalStep | None = None
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    exit_code: int = 1  # the exit code of `orch run`
    at: float = 0.0  # Unix time, seconds: when the error was raised
    local_rank: int | None = None  # the process that has failed, in a worker that has several
    remedy: tuple[str, ...] = ()  # options of `orch run` with which a resumed job avoids the error
    exception: str = ""  # the name of the exception's type, if the script raised an exception
    script_exit_code: int | None = None  # the number that the script has given to `sys.exit`
    states_equal: bool | None = None  # whether all members had the same state at the failure; None: not compared


@dataclass(frozen=True, slots=True)
class SetupFailure:
    """An error that a new worker raised before reaching its training loop, while the other workers were training."""

    failure: Failure
    count: int = 1  # consecutive failures in this slot; 0 once a worker of the slot has joined the view


@dataclass(frozen=True, slots=True)
class FailedJoin:
    """A record of a worker that had to be replaced because it could not train together with the other workers."""

    worker: WorkerId
    reason: str
    count: int = 1  # consecutive failures in this slot; 0 once they no longer count against the slot
    is_after_training: bool = False  # the slot has had its new attempts at the end of training


@dataclass(frozen=True, slots=True)
class Training:
    """The number of epochs, the data set size and the batch size of the script's training loop."""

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
    """The result of a completed training, such as the step count and the weights' hash. All workers report the same."""

    steps: GlobalStep
    digest: str  # a hash of the final training state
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
    """The duration of each phase of a recovery from a failure, as measured by the longest-serving worker involved."""

    view: ViewNumber
    step: GlobalStep
    cause: Cause
    detect_ms: float
    agree_ms: float
    reform_ms: float
    redo_ms: float
    total_ms: float
    repeated_steps: int | None = None  # steps computed twice, if known; only for a `JobSpec.mode` such as torchrun


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in a job's history, such as a worker's death. Each event is one line of ``events.jsonl``.

    Fields that do not apply to an event are None or empty.

    Attributes:
        at: The time of the event, as Unix time in seconds.
        kind: The kind of event, such as ``"died"`` or ``"checkpoint"``. Plugins and later releases may add kinds.
        text: A description for people. Programs should read the other fields instead of parsing this text.
        worker: The id of the worker that the event is about.
        view: The number of the view (the list of workers that train together) that the event is about.
        step: The training step that the event is about.
        took_s: If the event ends a condition such as a network partition, how many seconds the condition lasted.
        stacks: The thread stacks of a hung worker. The coordinators keep only the most recently reported stacks.
        ends: For a network partition, the isolated slot or coordinator, or two slots that cannot reach each other.
        shard: The shard (micro-batch) that the guard plugin identified as the cause of a bad step.
        samples: The indices of the samples that the guard plugin suspects of causing a bad step.
        host: The host that the event is about, or the host on which `worker` ran.
        cause: A fixed word for why the event happened, such as ``"SIGBUS"``. Each kind has its own causes.
        workers: The workers' ids, if the event is about several workers, such as all workers of a host.
        coordinator: The id of the coordinator that the event is about.
        checkpoint: The name of the checkpoint that the event is about.
        lost_steps: The number of training steps that have to be computed again.
        number: The event's index among the events that the coordinators recorded since the job was started or resumed.
        node: The scheduler's name for the machine of `host`, such as a Slurm node, if that differs from `host`.
    """

    at: float
    kind: str
    text: str
    worker: WorkerId | None = None
    view: ViewNumber | None = None
    step: GlobalStep | None = None
    took_s: float | None = None
    stacks: str = ""
    ends: tuple[str, ...] = ()
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    host: str | None = None
    cause: str | None = None
    workers: tuple[WorkerId, ...] = ()
    coordinator: str | None = None
    checkpoint: str | None = None
    lost_steps: int | None = None
    number: int | None = None
    node: str | None = None


@dataclass(frozen=True, slots=True)
class Partition:
    """An ongoing network partition.

    `ends` names one slot that is cut off from everything, two slots that cannot reach each other, or one coordinator
    that the leader cannot reach.
    """

    ends: tuple[str, ...]
    since: float  # Unix time, seconds: when the leader noticed the partition
    workers: tuple[WorkerId, ...] = ()  # the workers that were in the affected slots at that time


@dataclass(frozen=True, slots=True)
class Death:
    """A record of a worker that was killed by a signal while it computed a shard (micro-batch).

    The job fails after three deaths on the same shard.
    """

    worker: WorkerId
    step: GlobalStep
    shard: Shard
    stuck: bool = False  # its agent killed it because it hung in that shard


@dataclass(frozen=True, slots=True)
class Stuck:
    """A record of a slow or hung worker that has kept the other workers waiting, or of a worker whose GPU hangs."""

    worker: WorkerId
    step: Step
    shard: Shard | None  # None if the worker hangs between the previous step and `step`
    at: float  # Unix time, seconds: when the hang was detected
    for_s: float  # the duration of the hang at that time
    replaced: bool = False  # the agent must kill the worker after collecting its stacks
    frame: str = ""  # the innermost stack frame in user code, if known
    told: bool = False  # the event for this hang has been published
    made: GlobalStep = GlobalStep(0)  # the global step at which the worker hangs
    device: bool = False  # the worker's device hangs, and not its script
    shards: tuple[Shard, ...] = ()  # all of the worker's shards in the step, as a device may lag behind the script
    outcome: str = ""  # a value of `device_hangs.Outcome`; earlier releases stored a phrase, or nothing


@dataclass(frozen=True, slots=True)
class Assignment:
    """The leader's permission for an agent to start worker process number `life` in the slot `place`.

    No other agent may start a worker in that slot, and this agent may start only this one process there.
    """

    place: SlotId
    agent: AgentId
    life: int


@dataclass(frozen=True, slots=True)
class Replica:
    """A coordinator that the leader has assigned to a host. The host's agent runs it while this record exists."""

    id: CoordinatorId
    agent: AgentId
    host: str  # the agent's name
    address: str  # host:port for workers, agents and the command line
    peer_address: str  # host:port for the other coordinators


@dataclass(frozen=True, slots=True)
class Recutting:
    """The leader's state for ``--recut-after``, which reduces the number of shards while workers are missing."""

    workers: int  # the worker count at the start or the last `orch scale`; a drained worker counts as missing
    shards: int  # the shard count while no worker is missing
    missing_since: float | None = None  # Unix time, seconds: since when fewer shards would be faster
    too_few: int = 0  # a pass ran out of memory with this shard count, so only higher counts are requested
    holders: int = 1  # how many members must keep the training state while the others are replaced; see `Fallback`


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class ClusterState:
    """The replicated state of a job: its spec, slots, views, checkpoints, events and outcome."""

    job: JobSpec
    started_at: float  # Unix time, seconds
    status: JobStatus = JobStatus.STARTING
    first_step_at: float | None = None  # Unix time, seconds: when step 0 was applied first
    wanted: int = 1  # the requested number of workers, not counting parameter servers
    drained: tuple[SlotId, ...] = ()  # slots that stay empty although a higher one is filled, and removed servers
    draining: tuple[WorkerId, ...] = ()  # workers that were asked to leave and are not gone yet
    places: tuple[Slot, ...] = ()
    views: tuple[View, ...] = ()  # the newest views; `history` also has older views
    formed: ViewNumber | None = None
    formed_members: tuple[WorkerId, ...] = ()  # the members of view `formed`, which `views` may no longer contain
    partitions: tuple[Partition, ...] = ()  # ongoing network partitions
    refused: tuple[CoordinatorId, ...] = ()  # coordinators that may not vote, because they have lost their log
    dead: tuple[WorkerId, ...] = ()  # confirmed dead by an agent or an operator
    deaths: tuple[Death, ...] = ()
    stuck: tuple[Stuck, ...] = ()
    stop: str = ""  # "stopped" or "interrupted" if the members must end training early, otherwise ""
    runs_end: bool = False  # the script runs its code after training in spite of `stop`, as `orch stop --finish` asks
    finished: Finished | None = None
    ended: tuple[WorkerId, ...] = ()  # workers that exited with 0 after training; if any did, no worker may join
    end_at: int | None = None  # the final step count, after run.stop() or if the end of training must be repeated
    failure: Failure | None = None
    resumed_at: GlobalStep = GlobalStep(0)  # the global step of the checkpoint from which the job resumed
    lost_steps: int = 0
    reached: Step = Step(0)  # the step in progress, as known at `reached_at` or at the last view change
    reached_evaluations: int = 0  # how many of the steps before `reached` were evaluations
    reached_at: float = 0.0  # Unix time, seconds
    restarts: int = 0
    leader_changes: int = 0
    term: Term = Term(0)  # the election term of the leader that wrote this state
    recoveries: tuple[Recovery, ...] = ()
    events: tuple[Event, ...] = ()
    events_total: int = 0  # the number of events so far, which lets an agent write each event to events.jsonl once
    views_total: int = 0
    checkpoints: tuple[str, ...] = ()  # names of complete checkpoints, newest last
    save: int = 0  # the number of the newest checkpoint request
    saved: int = 0  # the newest request that was completed
    unsaved: int = 0  # the newest request that a member failed to write
    save_at: float = 0.0  # Unix time, seconds: when the newest request was made
    save_in: ViewNumber = ViewNumber(0)  # the view in which the newest checkpoint request was made
    assignments: tuple[Assignment, ...] = ()  # none in a job with one agent
    cut: Resharding | None = None  # the newest resharding request
    # After a loss of the coordinator's log, the views between these numbers may be unknown. See `log_recovery`.
    forgotten: tuple[ViewNumber, ViewNumber] | None = None
    lineage: tuple[tuple[str, int], ...] = ()  # with a single coordinator: the id and last revision of each start
    revision: int = 0  # grows by one with each commit
    version: Literal[1] = 1
    coordinators: tuple[Replica, ...] = ()  # empty unless coordinators can change hosts; see `coordinator_placement`
    coordinators_total: int = 0  # the number of coordinators ever created, because their ids are not reused
    manager: AgentId | None = SUBMITTER  # with `--on`, the agent that starts the others: see `fleet_placement`
    dashboard: DashboardPlacement | None = None  # None unless the dashboard can change hosts
    out_of_service: tuple[OutOfService, ...] = ()  # the devices that the agents have reported as unusable
    rejected: tuple[Rejection, ...] = ()  # new workers that are incompatible with the job; their agents stop them
    device_hangs: tuple[Stuck, ...] = ()  # the newest workers that were killed because their device hung
    mode_state: str = ""  # the replicated state of the plugin that `JobSpec.mode` names, as JSON
    past_views: tuple[PastView, ...] = ()  # the views before `views`, oldest first
    recutting: Recutting | None = None  # None without `--recut-after`
    rollbacks: tuple[Rollback, ...] = ()  # the most recent rollbacks, oldest first
    update: CodeUpdate | None = None  # the newest `orch update`
    findings_from: int = 0  # the guard's findings about steps before this step are already recorded as events
    host_failures: tuple[HostFailure, ...] = ()  # the most recent failures that a host may have caused
    bad_hosts: tuple[BadHost, ...] = ()
    full_disks: tuple[str, ...] = ()  # the hosts whose agents report a full disk
    has_slow_exchange: bool = False  # the event `slow-exchange` has been added
    hardware: tuple[str, ...] = ()  # all values of `WorkerStatus.hardware` among the members so far, if they differ
    silent_hosts: tuple[SilentHost, ...] = ()  # the hosts that have most recently stopped reporting
    slow_reports: tuple[tuple[WorkerId, float], ...] = ()  # members reported as slow, with the seconds last reported
    decisions: tuple[tuple[str, str], ...] = ()  # (name, JSON value) of settings that must be equal on all workers
    main_duties: MainDuties = MainDuties.NONE
    main_awaited_at: float | None = None  # Unix time, seconds: since when the members wait for a main worker
    setup_failures: tuple[SetupFailure, ...] = ()  # the most recent failure of each slot
    deferred_failure: Failure | None = None  # the error with which the job fails once it has saved its state
    warnings: tuple[str, ...] = ()  # see `Summary.warnings`
    observers: str = field(default="", repr=False)  # `JobFile.observers`, for the agents of other hosts
    nodes: Mapping[str, str] = field(default_factory=dict)  # `Event.node` of the hosts in use
    replaced_hosts: int = 0  # the number of new agents that have taken slots from earlier ones
    failed_joins: tuple[FailedJoin, ...] = ()  # the most recent one of each slot
    main_waited: tuple[GlobalStep, float] | None = None  # a step, and the seconds of the ended waits for w0 at it
    run_key: str = ""  # `ReplicaSpec.run_key` of the leader that wrote this state; earlier releases wrote none
    handover: Handover = field(default_factory=Handover)
    round_trip_s: float = 0.0  # the longest one between a worker's host and the leader; 0: all are nearby
    busy: tuple[WorkerId, ...] = ()  # the members that have long been in a call that holds the GIL

    @property
    def reached_step(self) -> GlobalStep:
        """The number of training steps that the job is known to have completed, not counting evaluations."""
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
        """How often all workers were restarted from a checkpoint (a rollback). Workers from before that are invalid."""
        return self.rollbacks[-1].generation if self.rollbacks else 0

    @property
    def is_rolling_back(self) -> bool:
        """Whether the leader has ordered all workers to restart from a checkpoint, and they have not finished yet."""
        return bool(self.rollbacks) and (self.formed or 0) <= self.rollbacks[-1].view

    @property
    def state_sources(self) -> tuple[ViewMember, ...]:
        """The workers from which a new worker may copy the model and optimizer state.

        While the job restarts from a checkpoint, the old workers are excluded, although they may still be running.
        """
        members = () if self.view is None else self.view.members
        return tuple(m for m in members if m.worker not in self.dead_set) if self.is_rolling_back else members

    @property
    def is_trying_update(self) -> bool:
        """Whether `orch update` has replaced the job's code, and the new code has not completed a step yet."""
        return self.update is not None and self.update.stage is UpdateStage.TRYING

    @property
    def hold(self) -> Hold | None:
        """The point at which the workers must pause while `orch update` replaces the job's code, or else None."""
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
    def connectivity_removals(self) -> tuple[tuple[View, frozenset[SlotId]], ...]:
        """The recent views that removed silent or unreachable workers, each paired with the removed workers' slots."""
        causes = (Cause.SILENCE, Cause.UNREACHABLE)
        return tuple((new, old.slots - new.slots) for old, new in pairwise(self.history) if new.cause in causes)

    def views_from(self, number: int) -> tuple[View, ...]:
        """Return the stored views whose number is at least `number`, oldest first."""
        views = self.history if self.past_views and self.past_views[-1].view.number >= number else self.views
        return tuple(view for view in views if view.number >= number)

    def with_view(self, view: View) -> ClusterState:
        """Return a copy of the cluster state with a new current view.

        Every commit contains the whole cluster state. To keep commits small in a large job, older views are compacted
        into `PastView` records, and the events about those views lose their lists of members.
        """
        views = [*self.views, view][-VIEWS_KEPT:]
        past = list(self.past_views)
        events = self.events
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

    def with_event(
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
    ) -> ClusterState:
        """Return a copy of the cluster state with one event appended. The arguments are fields of `Event`."""
        kept = tuple(replace(e, stacks="") if e.stacks else e for e in self.events) if stacks else self.events
        events = (*kept, Event(at, kind, text, worker, view, step, took_s, stacks, ends, **fields))[-EVENTS_KEPT:]
        return replace(self, events=events, events_total=self.events_total + 1)

    def with_events(self, events: Sequence[Event]) -> ClusterState:
        """Return a copy of the cluster state with several events appended. The events must not contain stacks."""
        if not events:
            return self
        return replace(
            self, events=(*self.events, *events)[-EVENTS_KEPT:], events_total=self.events_total + len(events)
        )

    def with_waiting_event(self, at: float, cause: str, text: str, worker: WorkerId | None = None) -> ClusterState:
        """Return the cluster state with a "waiting" event appended, unless one exists for this cause and worker."""
        is_known = any((one.kind, one.cause, one.worker) == (EventKind.WAITING, cause, worker) for one in self.events)
        return self if is_known else self.with_event(at, EventKind.WAITING, text, worker, cause=cause)

    def numbered_events(self, first: int = 0) -> list[Event]:
        """Return the stored events whose sequence number is at least `first`, with `Event.number` filled in."""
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
        """A map from the id of each slot's newest worker to that slot."""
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
        """The names of the hosts that run a worker or a coordinator. The submitting host's coordinator is ignored."""
        hosts = {slot.host for slot in self.places if slot.host and slot.state is not IncarnationState.GONE}
        return hosts | {replica.host for replica in self.coordinators if replica.agent != SUBMITTER}

    @property
    def named_checkpoints(self) -> tuple[str, ...]:
        """The names of the job's checkpoints, newest last, without placeholders such as "newest"."""
        return tuple(name for name in self.checkpoints if name not in (NEWEST, UNHEARD))

    @property
    def is_starting_over(self) -> bool:
        """Whether all workers with the training state were lost, and their replacements are not ready to train yet."""
        view = self.view
        return view is not None and view.fresh and view.number > 1 and self.formed != view.number

    @property
    def may_have_lost_steps(self) -> bool:
        """Whether training steps may have been lost since the last view in which all members held the state.

        Steps may be lost if a later view starts training over, or has none of that view's members. The number of lost
        steps is known only when all members of a later view have the training state.
        """
        since = self.views_from((self.formed or 0) + 1)
        formed = {*self.formed_members}
        return any(
            (view.fresh and view.number > 1) or (self.formed and all(m.worker not in formed for m in view.members))
            for view in since
        )

    @property
    def active_slots(self) -> tuple[Slot, ...]:
        """The slots that have a live worker or will get one, excluding those vacated for good."""
        wanted_slots = self.wanted_slot_set
        return tuple(slot for slot in self.places if slot.state is not IncarnationState.GONE or slot.id in wanted_slots)

    @property
    def wanted_slots(self) -> tuple[SlotId, ...]:
        """The ids of the slots that should have a process, including the slots of parameter servers."""
        return _wanted_slots(self.wanted, self.job.servers + bool(self.handover.stand_in), self.drained)

    @property
    def stand_in_slot(self) -> SlotId:
        """The slot of the temporary server that holds table rows while a drained holder is being replaced."""
        return SlotId(f"s{self.job.servers}")

    @cached_property
    def wanted_slot_set(self) -> frozenset[SlotId]:
        return frozenset(self.wanted_slots)

    @property
    def worker_slots(self) -> tuple[SlotId, ...]:
        """The ids of the slots that should have a worker, not counting the slots of parameter servers."""
        return _wanted_slots(self.wanted, 0, self.drained)

    @cached_property
    def retained_set(self) -> frozenset[WorkerId]:
        """The drained members that must stay until other members can take over their table rows."""
        return frozenset(self.handover.retained)

    @cached_property
    def _draining_set(self) -> frozenset[WorkerId]:
        return frozenset(self.draining)

    def must_leave(self, worker: WorkerId) -> bool:
        """Return whether `worker` must leave the job, because it was asked to or the job no longer needs its slot."""
        return worker in self._draining_set or slot_and_incarnation(worker)[0] not in self.wanted_slot_set


@lru_cache(16)
def _wanted_slots(workers: int, servers: int, drained: tuple[SlotId, ...]) -> tuple[SlotId, ...]:
    empty = {*drained}
    lowest = [slot for i in range(workers + len(drained)) if (slot := SlotId(f"w{i}")) not in empty][:workers]
    return (*lowest, *(slot for i in range(servers) if (slot := SlotId(f"s{i}")) not in empty))
