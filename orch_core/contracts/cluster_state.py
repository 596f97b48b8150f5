"""The document: all replicated state of a job, one small versioned value with one writer, the leader.

The same JSON is stored by the consensus backend, streamed to agents and workers and shown by ``orch status --json``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from typing import Literal, TypeVar

from orch_core.contracts.address import host_of
from orch_core.contracts.cursor import Cursor, Resharding, Reshardings
from orch_core.contracts.ids import (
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

VIEWS_KEPT = 64
EVENTS_KEPT = 256
RECOVERIES_KEPT = 256
HAS_LEFT = "has left"  # the words for Ending.LEFT

V = TypeVar("V", "ClusterState", "Slot", "Assignment")


def amended(value: V, **fields: object) -> V:
    """``dataclasses.replace`` for rules that run on every status and seldom change anything: then `value` itself."""
    if all(getattr(value, name) == new for name, new in fields.items()):
        return value
    return replace(value, **fields)  # type: ignore[arg-type]  # checked by replace itself


class IncarnationState(StrEnum):
    """starting -> ready -> member -> (leaving ->) gone. Nothing comes back from gone."""

    STARTING = "starting"
    READY = "ready"
    MEMBER = "member"
    LEAVING = "leaving"
    GONE = "gone"


class Ending(StrEnum):
    """How a life ended."""

    LEFT = "left"  # on purpose
    EVICTED = "evicted"  # put out of a view, or it gave way by itself
    DIED = "died"  # in any other way

    @property
    def is_failure(self) -> bool:
        """The next life of the place is a restart that counts."""
        return self is Ending.DIED


class Cause(StrEnum):
    """Why a view was installed."""

    START = "start"
    DEATH = "death"
    SILENCE = "silence"
    UNREACHABLE = "unreachable"
    JOIN = "join"
    LEAVE = "leave"
    BROKEN = "broken"  # links broke and nobody is to blame: the same members again
    RESTART = "restart"  # every holder of the state is dead

    @property
    def is_failure(self) -> bool:
        return self in (Cause.DEATH, Cause.SILENCE, Cause.UNREACHABLE, Cause.BROKEN, Cause.RESTART)


@dataclass(frozen=True, slots=True)
class Slot:
    """A slot of the job and the newest life that fills it."""

    id: SlotId
    worker: WorkerId
    state: IncarnationState
    host: str = ""
    pid: int | None = None
    address: str = ""  # where its peers dial it, host:port
    why: str = ""  # what ended this life, for people
    ended: Ending | None = None  # None: it is not gone, or went under an earlier release


@dataclass(frozen=True, slots=True)
class ViewMember:
    worker: WorkerId
    address: str


@dataclass(frozen=True)  # without slots, for what is remembered
class View:
    """A numbered list of members, oldest membership first. "Lowest member" means: first in this list."""

    number: ViewNumber
    members: tuple[ViewMember, ...]
    cause: Cause
    reason: str
    at_step: GlobalStep
    at_s: float  # seconds since the job started, on the leader's clock
    fresh: bool = False  # nobody is known to hold a state: start from State(0)
    origin: tuple[WorkerId, ...] = ()  # members of the last fresh view: they hold State(0) if they hold nothing newer
    joined: int = 0  # so many of the last members are new
    shards: int = 0  # of a fresh view: into which its first batch is cut
    leaving: tuple[WorkerId, ...] = ()  # members that stay until others have taken over what only they have
    rereads: bool = False  # if no member has a state after all, all give way to lives that read a checkpoint

    @cached_property
    def workers(self) -> tuple[WorkerId, ...]:
        return tuple(member.worker for member in self.members)

    @property
    def hosts(self) -> tuple[str, ...]:
        """By member."""
        return tuple(host_of(member.address) for member in self.members)


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a job ends with exit code 1 or 2. The first one is the one that is kept."""

    worker: WorkerId
    kind: str  # "script" | "configuration" | "strategy" | "exit" | "poison" | "drift"
    message: str  # one sentence
    traceback: str = ""
    step: GlobalStep | None = None
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    exit_code: int = 1  # of `orch run`
    at: float = 0.0  # time.time() when it was raised


@dataclass(frozen=True, slots=True)
class Training:
    """What the loops of the script are, known once a worker has called ``batches``."""

    epochs: int
    samples: int  # N, the data set's length. 0: it is a stream that does not know it
    batch_size: int  # B, the global one
    drop_last: bool = False  # an epoch's last batch is left out if it is smaller
    regular: bool = True  # all epochs are alike, as far as they have been seen
    limit: int | None = None  # training ends after so many steps
    extra: int = (
        0  # steps more than these epochs have: an earlier run has read a part of one in batches of another size
    )

    @property
    def steps(self) -> int | None:
        """As many as a DataLoader would make; None where nobody can know."""
        if not (self.regular and self.samples):
            return self.limit
        steps = self.epochs * self.batches(self.samples) + self.extra
        return steps if self.limit is None else min(steps, self.limit)

    def batches(self, samples: int) -> int:
        """That so many samples make."""
        whole, rest = divmod(samples, self.batch_size)
        return whole + (1 if rest and not self.drop_last else 0)


@dataclass(frozen=True, slots=True)
class Finished:
    """The end of training, equal on all members."""

    steps: GlobalStep
    digest: str  # of State(steps)
    weights_sha256: str
    final: Mapping[str, float | None]  # the last step's logged means; None where not finite
    training: Training
    bit_exact: bool = True
    inexact: str = ""  # why not
    stopped: bool = False  # by run.stop(), a `break` or `orch stop`, before the last step
    cursor: Cursor | None = None  # where the next step would stand
    cuts: Reshardings = ()  # into how many shards batches were cut, from which steps on


@dataclass(frozen=True, slots=True)
class Recovery:
    """What one failure cost, measured by the lowest member that saw it. Milliseconds."""

    view: ViewNumber
    step: GlobalStep
    cause: Cause
    detect_ms: float
    agree_ms: float
    reform_ms: float
    redo_ms: float
    total_ms: float


@dataclass(frozen=True, slots=True)
class Event:
    """One line of events.jsonl."""

    at: float  # Unix time, seconds
    kind: str
    text: str
    worker: WorkerId | None = None
    view: ViewNumber | None = None
    step: GlobalStep | None = None
    took_s: float | None = None  # of what has ended with it: how long that lasted
    stacks: str = ""  # of a stuck worker's threads, as Python writes them; in the document only the newest event's
    ends: tuple[str, ...] = ()  # of a partition: a Partition's


@dataclass(frozen=True, slots=True)
class Partition:
    """Who is cut off: a place from everybody, two places from each other, or a coordinator from the leader."""

    ends: tuple[str, ...]
    since: float  # Unix time, seconds: when it was noticed


@dataclass(frozen=True, slots=True)
class Death:
    """A life that a signal ended while it computed a shard: three in turn on one shard are poison."""

    worker: WorkerId
    step: GlobalStep
    shard: Shard
    stuck: bool = False  # its agent has killed it, because it was stuck there


@dataclass(frozen=True, slots=True)
class Stuck:
    """A member that has been in one place of the user's code for too long while others wait for it."""

    worker: WorkerId
    step: Step
    shard: Shard | None  # None: between the step before and this one
    at: float  # Unix time, seconds: when it was found
    for_s: float  # how long it had been there by then
    replaced: bool = False  # its agent kills it when it has its stacks
    frame: str = ""  # where its script is: the innermost frame of the user's own code, if that is known
    told: bool = False  # there is an event
    made: GlobalStep = GlobalStep(0)  # steps of the script until there


@dataclass(frozen=True, slots=True)
class Assignment:
    """Which agent fills a place, and with which life. No other agent may start one there, and this one no other."""

    place: SlotId
    agent: AgentId
    life: int


@dataclass(frozen=True, slots=True)
class ClusterState:
    job: JobSpec
    started_at: float  # Unix time, seconds
    status: JobStatus = JobStatus.STARTING
    first_step_at: float | None = None  # Unix time, seconds: when step 0 was applied first
    wanted: int = 1  # workers, without the servers
    drained: tuple[SlotId, ...] = ()  # places that stay empty although a higher one is filled, and servers for good
    draining: tuple[WorkerId, ...] = ()  # lives that have to leave, until they are gone
    places: tuple[Slot, ...] = ()
    views: tuple[View, ...] = ()
    formed: ViewNumber | None = None
    formed_members: tuple[WorkerId, ...] = ()  # kept although the view itself may have left `views`
    partitions: tuple[Partition, ...] = ()  # that last
    refused: tuple[CoordinatorId, ...] = ()  # coordinators that have lost their log, and do not count
    dead: tuple[WorkerId, ...] = ()  # certainly dead: an agent's or an operator's word
    deaths: tuple[Death, ...] = ()
    stuck: tuple[Stuck, ...] = ()
    stop: str = ""  # "" | "stopped" | "interrupted": members end at one step
    finished: Finished | None = None
    ended: tuple[WorkerId, ...] = ()  # exited 0 after the end: nobody is admitted any more
    end_at: int | None = None  # training ends after so many steps: by run.stop(), or it had, and all holders died since
    failure: Failure | None = None
    resumed_at: GlobalStep = GlobalStep(0)  # as the script counts: the job has begun with a checkpoint
    lost_steps: int = 0
    reached: Step = Step(0)  # the open step, as far as it was known at `reached_at` or the last view change
    reached_evaluations: int = 0  # of the steps before that one
    reached_at: float = 0.0  # Unix time, seconds
    restarts: int = 0
    leader_changes: int = 0
    term: Term = Term(0)  # of the last writer
    recoveries: tuple[Recovery, ...] = ()
    events: tuple[Event, ...] = ()
    events_total: int = 0  # how many there ever were: the agent writes each to events.jsonl once
    views_total: int = 0
    checkpoints: tuple[str, ...] = ()  # that are whole, newest last
    save: int = 0  # the newest order to write one
    saved: int = 0  # the newest order that was carried out
    unsaved: int = 0  # the newest order that a member could not carry out
    save_at: float = 0.0  # Unix time, seconds: when the newest one was given
    save_in: ViewNumber = ViewNumber(0)  # and in which view
    assignments: tuple[Assignment, ...] = ()  # none in a job with one agent
    cut: Resharding | None = None  # the newest order to cut batches anew
    forgotten: tuple[ViewNumber, ViewNumber] | None = None  # there may have been views between these: see `recall`
    lineage: tuple[tuple[str, int], ...] = ()  # of a single coordinator: its starts, and where they ended; see `recall`
    revision: int = 0  # grows by one with each commit
    version: Literal[1] = 1

    @property
    def view(self) -> View | None:
        """The present view."""
        return self.views[-1] if self.views else None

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
    ) -> "ClusterState":
        """With one event more. `at`: Unix time, seconds."""
        kept = tuple(replace(e, stacks="") if e.stacks else e for e in self.events) if stacks else self.events
        events = (*kept, Event(at, kind, text, worker, view, step, took_s, stacks, ends))[-EVENTS_KEPT:]
        return replace(self, events=events, events_total=self.events_total + 1)

    def had_ended(self, at: float) -> bool:
        """Whether the job had ended by then. Unix time, seconds."""
        ends = [event.at for event in self.events if event.kind in ("ended", "failed")]
        return self.status.final and at > max(ends, default=self.started_at)

    @property
    def living_members(self) -> tuple[WorkerId, ...]:
        """Of the present view, as far as it is known. If there is none, training goes on from a checkpoint."""
        return () if self.view is None else tuple(worker for worker in self.view.workers if worker not in self.dead)

    @property
    def addresses_of_hosts(self) -> Mapping[str, str]:
        """By their names: where the living workers of each listen. An engine may put several agents on one machine."""
        return {p.host: host_of(p.address) for p in self.places if p.address and p.state is not IncarnationState.GONE}

    @property
    def named_checkpoints(self) -> tuple[str, ...]:
        """Those that a leader has heard of, newest last."""
        return tuple(name for name in self.checkpoints if name not in (NEWEST, UNHEARD))

    @property
    def begins_anew(self) -> bool:
        """The present view starts from State(0), a restart, and is not formed yet."""
        view = self.view
        return view is not None and view.fresh and view.number > 1 and self.formed != view.number

    @property
    def loses_steps(self) -> bool:
        """A view has started without a formed member since the last one was formed. Those that follow go on from there,
        and what is computed again shows when one of them is formed."""
        since = [view for view in self.views if view.number > (self.formed or 0)]
        return any(
            (view.fresh and view.number > 1) or (self.formed and {*self.formed_members}.isdisjoint(view.workers))
            for view in since
        )

    @property
    def filled(self) -> tuple[Slot, ...]:
        """Places that have a life or will get one: not those that somebody has left for good."""
        seats = self.seats
        return tuple(place for place in self.places if place.state is not IncarnationState.GONE or place.id in seats)

    @property
    def seats(self) -> tuple[SlotId, ...]:
        """The places that should be filled."""
        servers = (SlotId(f"s{i}") for i in range(self.job.servers))
        return (*self.worker_seats, *(place for place in servers if place not in self.drained))

    @property
    def worker_seats(self) -> tuple[SlotId, ...]:
        """Without the servers: the lowest `wanted` ones that are not drained."""
        candidates = (SlotId(f"w{i}") for i in range(self.wanted + len(self.drained)))
        return tuple([place for place in candidates if place not in self.drained][: self.wanted])

    def sends_away(self, worker: WorkerId) -> bool:
        """Whether this life is told to leave: by name, or because its place is not wanted."""
        return worker in self.draining or slot_and_incarnation(worker)[0] not in self.seats
