"""What a process knows about itself and its neighbours. Sent whole; the newest one wins.

A worker sends :class:`WorkerStatus`, an agent :class:`AgentStatus`, up the same kind of stream on which the document
comes down. :class:`Progress` comes down beside the document: what is worth showing and not worth a commit.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal, TypeAlias

from orch_core.contracts.cluster_state import Failure, Finished, Recovery, Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import AgentId, GlobalStep, Shard, SlotId, Step, ViewNumber, WorkerId


class Phase(StrEnum):
    """How far a worker's script has come."""

    STARTING = "starting"  # before its first batches()
    FOLLOWING = "following"  # takes the state and results of a view beside it, and is not level with it yet
    READY = "ready"  # waits to be taken into a view
    TRAINING = "training"
    DONE = "done"  # left its last step; serves the state until the end is committed


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    worker: WorkerId
    sequence: int  # grows with each status of this life
    pid: int
    host: str
    address: str  # where its peers dial it, host:port
    phase: Phase
    doing: str = ""  # for people: "building the model"
    view: ViewNumber | None = None  # the newest view it has adopted
    opened: ViewNumber | None = None  # the newest view for which it says: I hold the state
    opened_step: Step | None = None  # the step with which `opened` began
    applied: Step | None = None  # None: holds no state
    entered: Step | None = None  # the step that it has begun: see `Stepper.begun`
    exchanges: bool = False  # ... but its script is not there yet: before that, state changes hands
    computing: Shard | None = None
    shards: tuple[Shard, ...] = ()
    epoch: int = 0  # whose loop it is in
    cursor: Cursor | None = None  # where its next step stands
    broken: ViewNumber | None = None  # the view that it has left because a link of it broke
    broken_peers: tuple[WorkerId, ...] = ()
    unreachable: tuple[WorkerId, ...] = ()  # members of `view` that it cannot greet
    reached: tuple[
        WorkerId, ...
    ] = ()  # of a waiting worker: the members and other waiting workers that have answered it
    leaving: bool = False
    left: Step | None = None  # its loops have ended after this step
    stops: Step | None = None  # its script wants no step after this one, and waits for the others' word
    newcomer: bool = False  # it came in the middle of an epoch, and has not begun one itself
    astray: WorkerId | None = None  # a member whose script was at another place in the open step
    paused: bool = False  # it waits for more members
    owned: str = ""  # of which parameters it has the optimizer state, as its position says
    owned_bytes: int = 0  # of these parameters
    has_shard_state: bool = False  # of a strategy, for shards that it carries
    settled: bool = True  # as far as it knows all members have the optimizer state that they should have
    saved: tuple[str, int] | None = None  # the newest checkpoint that it has completed, and the order's number
    unsaved: tuple[int, str] | None = (
        None  # the newest order for a checkpoint of which it could not write its part; why
    )
    warnings: tuple[str, ...] = ()  # what people should know about the checkpoints that it has written
    starts_anew: bool = False  # it could not read any checkpoint
    unread: str = ""  # why, if there may be one
    read_older: bool = False  # it could not read the newest one, but an older one
    done: Finished | None = None
    failure: Failure | None = None
    is_saving: bool = False  # its script has failed, and it saves the state before the job ends
    training: Training | None = None
    means: Mapping[str, float | None] = field(default_factory=dict)
    samples_per_s: float = 0.0
    steps_per_s: float = 0.0
    first_step_at: float | None = None  # Unix time at which it had applied its first step
    recovery: Recovery | None = None
    pass_ms: float = 0.0  # what one of its passes costs; 0: not known
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # see Progress
    evaluated_at: GlobalStep | None = None
    version: Literal[1] = 1

    @property
    def made(self) -> GlobalStep:
        """Steps of the script before the open or the next one, as far as that is known."""
        step = Step(0 if self.applied is None else self.applied + 1)
        return GlobalStep(step) if self.cursor is None else self.cursor.made(step)


class ProcessState(StrEnum):
    RUNNING = "running"
    STOPPED = "stopped"  # SIGSTOP, a debugger, a frozen cgroup
    EXITED = "exited"


@dataclass(frozen=True, slots=True)
class Note:
    """What a worker wrote down before a pass, where its agent can read it after a kill."""

    step: GlobalStep
    shard: Shard
    samples: tuple[int, ...] = ()


STACKS_LIMIT = 4096  # characters


@dataclass(frozen=True, slots=True)
class Stacks:
    """What the threads of a stuck worker did when its agent asked. Empty strings: it gave no answer."""

    step: Step
    shard: Shard | None
    note: Note | None = None  # of the pass that it is in: newer than any status if it cannot send one
    frame: str = ""  # the innermost one of the user's own code: "train.py:33 in loss"
    text: str = ""  # as Python writes them, the script's first, at most STACKS_LIMIT


@dataclass(frozen=True, slots=True)
class ProcessReport:
    """An agent's word about one worker process."""

    worker: WorkerId
    pid: int
    state: ProcessState
    exit_code: int | None = None  # as in subprocess: negative means a signal
    note: Note | None = None
    failure: Failure | None = None
    stacks: Stacks | None = None
    saw: ViewNumber | None = None  # of a dead one: the newest view that it knew of; None: that is not known


@dataclass(frozen=True, slots=True)
class Offer:
    """What an agent of a job on several hosts would run."""

    workers: int
    places: tuple[SlotId, ...] = ()  # these and no others; none: whatever the leader assigns


@dataclass(frozen=True, slots=True)
class AgentStatus:
    agent: AgentId
    sequence: int
    host: str
    processes: tuple[ProcessReport, ...] = ()  # exited ones stay until the document says gone
    failure: Failure | None = None  # restarts used up: the job cannot go on
    stop: str = ""  # "" | "stopped" | "interrupted": what the agent was asked for
    offer: Offer | None = None  # None: the only agent of its job, which fills all places
    coming: int = 0  # agents on other hosts that it has asked for and that are on their way
    version: Literal[1] = 1


Status: TypeAlias = WorkerStatus | AgentStatus


@dataclass(frozen=True, slots=True)
class WorkerProgress:
    """A worker as `orch status` shows it."""

    id: WorkerId
    pid: int | None
    host: str
    state: str
    shards: tuple[Shard, ...]
    step: GlobalStep | None
    doing: str = ""
    pass_ms: float = 0.0
    unreachable: tuple[WorkerId, ...] = ()  # a member's word: whom of the view it cannot greet
    reached: tuple[WorkerId, ...] = ()  # as a waiting worker reports it: the workers that have answered it
    owned_bytes: int = 0  # of the parameters that it owns, where parameters have owners


@dataclass(frozen=True, slots=True)
class AgentProgress:
    """An agent of several that the leader hears, and that offers to run workers."""

    host: str  # its name
    room: int  # for so many workers
    workers: int  # places that it has

    @property
    def free(self) -> int:
        """For so many workers more."""
        return max(0, self.room - self.workers)


@dataclass(frozen=True, slots=True)
class Progress:
    """What the leader knows from statuses. Never committed."""

    step: GlobalStep = GlobalStep(0)  # steps that have been applied somewhere
    epoch: int = 0
    means: Mapping[str, float | None] = field(default_factory=dict)
    samples_per_s: float = 0.0
    steps_per_s: float = 0.0
    first_step_at: float | None = None
    workers: tuple[WorkerProgress, ...] = ()
    training: Training | None = None
    cursor: Cursor | None = None  # of the step that is open
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # by run.evaluate, or logged between two epochs
    evaluated_at: GlobalStep | None = None  # so many steps were made when the newest of these came
    agents: tuple[AgentProgress, ...] = ()  # none in a job with one agent
    unhosted: int = 0  # workers that wait for a host, in a job on several
    version: Literal[1] = 1
