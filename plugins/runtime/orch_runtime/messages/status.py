"""The status messages that workers and agents send to the leader, and the progress that the leader sends back.

Each status is complete and replaces the previous one. A worker sends :class:`WorkerStatus` and an agent
:class:`AgentStatus`, on the stream on which they receive the cluster state. :class:`Progress` accompanies the cluster
state and holds values that are only displayed, so the coordinators do not replicate them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

import msgspec

from orch_core.contracts.cluster_state import Failure, Finished, MainDuties, Recovery, Training
from orch_core.contracts.code_update import Hold
from orch_core.contracts.cursor import Cursor, Fallback
from orch_core.contracts.dashboard_messages import Attachment, DashboardStatus
from orch_core.contracts.device_messages import OutOfService
from orch_core.contracts.guard import Finding
from orch_core.contracts.ids import AgentId, GlobalStep, Shard, SlotId, Step, ViewNumber, WorkerId
from orch_core.contracts.rollback import Comparisons
from orch_runtime.messages.step_profile import StepProfile


class Phase(StrEnum):
    """The phase of a worker's script, from startup to the end of training."""

    STARTING = "starting"  # before its first batches()
    FOLLOWING = "following"  # a joiner that is catching up with the members from outside the view
    READY = "ready"  # waits to be admitted to a view
    TRAINING = "training"
    DONE = "done"  # has finished training, and offers its state to other workers until the end is committed


@dataclass(frozen=True, slots=True)
class BlockStatus:
    """Statistics on the blocks of rows that one worker holds of weights split among workers, such as embedding tables.

    The size of these blocks in bytes is reported separately, in `WorkerStatus.owned_bytes`.
    """

    blocks: int = 0
    rows: int = 0  # the blocks' total extent in the first dimension
    missing_copies: int = 0  # of these blocks; only one holder of each block counts them
    bytes_sent: int = 0  # for reading and training any blocks, in the last step
    bytes_received: int = 0


@dataclass(frozen=True, slots=True)
class BlockedPort:
    """An address at which connections between a worker that is not a member and the worker `peer` keep failing."""

    peer: WorkerId
    address: str  # host:port
    is_own: bool  # `peer` cannot connect to the reporting worker; otherwise that worker cannot connect to `peer`

    def __str__(self) -> str:
        if self.is_own:
            return f"{self.peer} cannot connect to it at {self.address}"
        return f"it cannot connect to {self.peer} at {self.address}"


@dataclass(frozen=True, slots=True)
class MissedWork:
    """A new main worker's report that no main worker has completed some code that only a main worker runs."""

    step: GlobalStep  # the code follows this many steps
    latest_checkpoint: int  # the highest step at which a checkpoint certainly precedes the code
    files: str  # the files that only the main worker writes, as text for a message
    obstacle_step: int = -1
    obstacle: str = ""  # why the code that follows `obstacle_step` steps must not run again; "" if all code may
    trained_s: float | None = None  # from step 0 to that code, if one run, perhaps an earlier one, has covered both


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """A worker's complete report to the leader: its phase, view, progress, links, checkpoints and failures."""

    worker: WorkerId
    sequence: int  # increases with each status of this incarnation
    pid: int
    host: str
    address: str  # host:port at which peers connect to the worker
    phase: Phase
    doing: str = ""  # a human-readable activity, such as "building the model"
    view: ViewNumber | None = None  # the newest view it has adopted
    opened: ViewNumber | None = None  # the newest view for which it holds the training state
    opened_step: Step | None = None  # the step with which `opened` began
    applied: Step | None = None  # None: holds no state
    entered: Step | None = None  # the step that it has begun: see `Stepper.begun`
    exchanges: bool = False  # its script has not entered that step yet, because state is transferred first
    computing: Shard | None = None
    shards: tuple[Shard, ...] = ()
    epoch: int = 0  # the epoch that its script is in
    cursor: Cursor | None = None  # the data position of its next step
    broken: ViewNumber | None = None  # the view that it has left because a link of it broke
    broken_peers: tuple[WorkerId, ...] = ()
    unreachable: tuple[WorkerId, ...] = ()  # members of `view` with which it cannot exchange hellos
    late: tuple[WorkerId, ...] = ()  # members whose hosts accept its connections, but that have long not answered
    reached: tuple[WorkerId, ...] = ()  # for a joiner: the members and other joiners that answered its probes
    leaving: bool = False
    left: Step | None = None  # the step after which the script left its training loops
    stops: Step | None = None  # its script asked to stop after this step and waits for the other members
    newcomer: bool = False  # it joined in the middle of an epoch and has not started an epoch yet
    astray: WorkerId | None = None  # a member whose cursor differed from this worker's in the open step
    paused: bool = False  # it waits for more members
    owned: str = ""  # the parameters whose optimizer state it holds: see `Position.owned`
    owned_bytes: int = 0  # the size of those parameters
    has_shard_state: bool = False  # it holds sync strategy state for its shards
    settled: bool = True  # as far as the worker knows, all members hold the optimizer state assigned to them
    saved: tuple[str, int] | None = None  # its newest completed checkpoint, with the request number
    unsaved: tuple[int, str] | None = None  # the newest checkpoint request that the worker failed to write, and why
    warnings: tuple[str, ...] = ()  # warnings for the user about the checkpoints that it wrote
    starts_anew: bool = False  # it could not read any checkpoint
    unread: str = ""  # why reading failed, if a checkpoint may exist
    read_older: bool = False  # it fell back to an older checkpoint because the newest was unreadable
    done: Finished | None = None
    failure: Failure | None = None
    is_saving: bool = False  # its script has failed or is held, and it has yet to finish writing a checkpoint
    training: Training | None = None
    means: Mapping[str, float | None] = field(default_factory=dict)
    samples_per_s: float = 0.0
    steps_per_s: float = 0.0
    first_step_at: float | None = None  # Unix time at which it had applied its first step
    recovery: Recovery | None = None
    pass_ms: float = 0.0  # the duration of one of its passes; 0: unknown
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # see Progress
    evaluated_at: GlobalStep | None = None
    version: Literal[1] = 1
    device_wait_s: float = 0.0  # how long its device has had work and completed none; see `stall_clock`
    in_collective: bool = False  # the device spends `device_wait_s` waiting for other workers in a collective
    fingerprint: str = ""  # the versions and hardware that all members must share; empty until it is ready
    fallback: Fallback | None = None  # its script cannot finish the open step, so it only serves its state
    generation: int = 0  # the value of `ClusterState.generation` when the worker was started
    comparisons: Comparisons = field(default_factory=Comparisons)
    held: Hold | None = None  # the pause request of `orch update` at which the worker is waiting
    held_digest: str = ""  # a hash of the worker's state, if it is paused at the checkpoint of an update
    findings: tuple[Finding, ...] = ()  # the guard's findings that are not in the cluster state yet
    slow_exchange: str = ""  # the advice for a gradient exchange that takes longer than the passes
    hardware: str = ""  # its CPU's instruction set and the model of its accelerators
    in_trial: bool = False  # a framework adapter is testing how to divide a batch, while the other members wait
    opened_evaluations: int = 0  # how many of the steps before `opened_step` had no gradients
    main_duties: MainDuties | None = None  # None until its script is ready
    proposals: tuple[tuple[str, str], ...] = ()  # proposed entries of `ClusterState.decisions` that are not decided yet
    phases_ms: Mapping[str, float] = field(default_factory=dict)  # the mean time of each phase of its recent steps
    profile: StepProfile | None = None
    blocks: BlockStatus | None = None  # None in a job without partitioned weights
    block_copies: int = 0  # the number of holders that each block should have; 0 in a job without partitioned weights
    fits_stand_in: bool = False  # its host has the memory and a device for one more holder of blocks
    fits_in_view: ViewNumber | None = None  # the view for which its script has determined `fits_stand_in`
    blocked: tuple[BlockedPort, ...] = ()  # why its probes fail, while it is not a member
    is_probing: bool = False  # before the first view: it has yet to finish its probes of other hosts
    round_trip_s: float = 0.0  # to the leader; 0: the leader is nearby
    missed_work: MissedWork | None = None  # set while it waits for the leader's answer

    @property
    def global_step(self) -> GlobalStep:
        """The number of training steps that the worker has completed. Evaluations do not count as steps here."""
        step = Step(0 if self.applied is None else self.applied + 1)
        return GlobalStep(step) if self.cursor is None else self.cursor.global_step(step)

    @property
    def accuses(self) -> bool:
        """Whether the worker reports any member of its view as unreachable or late."""
        return bool(self.unreachable or self.late)


class ProcessState(StrEnum):
    RUNNING = "running"
    STOPPED = "stopped"  # SIGSTOP, a debugger, a frozen cgroup
    EXITED = "exited"


class CrashNote(msgspec.Struct, frozen=True):
    """A note of the step, shard and samples that a worker is about to compute.

    If the worker crashes, its agent uses the note to tell the user where that happened.
    """

    step: GlobalStep
    shard: Shard
    samples: tuple[int, ...] = ()


STACKS_LIMIT = 4096  # characters


@dataclass(frozen=True, slots=True)
class Stacks:
    """The thread stacks of a stuck worker, collected by its agent. The strings are empty if it did not respond."""

    step: Step
    shard: Shard | None
    note: CrashNote | None = None  # the current pass; newer than its status if the worker cannot send one
    frame: str = ""  # the innermost frame in user code: "train.py:33 in loss"
    text: str = ""  # in Python's format, the script's thread first, at most STACKS_LIMIT characters


@dataclass(frozen=True, slots=True)
class ProcessReport:
    """An agent's report on one of its worker processes."""

    worker: WorkerId
    pid: int
    state: ProcessState
    exit_code: int | None = None  # as in subprocess: negative means a signal
    note: CrashNote | None = None
    failure: Failure | None = None
    stacks: Stacks | None = None
    saw: ViewNumber | None = None  # for a dead worker: the newest view that it knew of; None: unknown
    agreed: Finished | None = None  # the end of training on which the members have agreed without a leader
    other_pids: tuple[int, ...] = ()  # of local ranks 1, 2, ...
    local_rank: int | None = None  # in a worker with several processes: the process that caused the worker to exit
    generation: int = 0  # see `WorkerStatus`
    cause: str = ""  # `HostFailure.cause`, if its end counts against the restart limit
    why: str = ""  # the error with which it has aborted
    step: GlobalStep | None = None  # for a dead worker: the step of its last pass
    death: str = ""  # for a dead worker: the `Event.cause` of its end, if its exit code is not the cause
    join_problem: str = ""  # for a worker that has exited because it could not train with the others: the reason
    asked_by: str = ""  # the signal that has made its agent leave, such as "SIGINT", unless that was SIGTERM
    is_busy: bool = False  # it runs, but cannot send statuses, as during a call that holds the GIL


@dataclass(frozen=True, slots=True)
class Offer:
    """The capacity that an agent offers to a multi-host job: a number of workers, or specific slots."""

    workers: int
    places: tuple[SlotId, ...] = ()  # the only slots that it accepts; if empty, the leader chooses

    @property
    def room(self) -> int:
        """The number of workers that the agent offers to run."""
        return len(self.places) or self.workers


@dataclass(frozen=True, slots=True, order=True)
class WarningSignal:
    """A SIGUSR1 or SIGUSR2 with which a scheduler, such as Slurm, has warned an agent of a time limit.

    `at` is the Unix time of its arrival, on that agent's clock.
    """

    at: float
    number: int


@dataclass(frozen=True, slots=True)
class AgentStatus:
    """An agent's complete report to the leader: its worker processes, its capacity and any stop request."""

    agent: AgentId
    sequence: int
    host: str
    processes: tuple[ProcessReport, ...] = ()  # exited ones stay until the cluster state shows them as gone
    failure: Failure | None = None  # set when restarts are used up and the job must fail
    stop: str = ""  # "" | "stopped" | "interrupted": what the agent was asked for
    offer: Offer | None = None  # None for a job's only agent, which fills all slots
    coming: int = 0  # the number of agents that it has requested on other hosts and still expects
    version: Literal[1] = 1
    ports: tuple[str, str] | None = None  # the two addresses that it has reserved for a coordinator
    leaving: bool = False  # it has received SIGTERM, and waits until its coordinator has moved
    cannot_launch: str = ""  # why it has failed to use the launcher backend
    dashboard: DashboardStatus | None = None  # None unless the job has a dashboard that can move
    out_of_service: tuple[OutOfService, ...] = ()
    room: int | None = None  # the number of workers that its other devices can hold; None: none is out of service
    lost_room: int = 0  # the number of workers by which failed devices have reduced its offer
    mode_report: str = ""  # the report of the plugin that `JobSpec.mode` names, as JSON
    machine: str = ""  # the launcher backend's name for its host; if empty, `host`
    results: str = ""  # for the submitting host: the address at which it takes the results of the other hosts
    health: str | None = ""  # why the site's health check has failed; None until it has a result
    disk_is_full: bool = False  # the disk that holds the agent's job folder is full
    started_at: float = 0.0  # Unix time, seconds
    warning: WarningSignal | None = None  # a signal that the agent has just received
    round_trip_s: float = 0.0  # to the leader; 0: the leader is nearby


type Status = WorkerStatus | AgentStatus


@dataclass(frozen=True, slots=True)
class WorkerProgress:
    """One worker's row in the output of `orch status`."""

    id: WorkerId
    pid: int | None
    host: str
    state: str
    shards: tuple[Shard, ...]
    step: GlobalStep | None
    doing: str = ""
    pass_ms: float = 0.0
    unreachable: tuple[WorkerId, ...] = ()  # for a member: the members with which it cannot exchange hellos
    reached: tuple[WorkerId, ...] = ()  # as a waiting worker reports it: the workers that have answered it
    owned_bytes: int = 0  # of the parameters that it owns, where parameters have owners
    other_pids: tuple[int, ...] = ()  # of local ranks 1, 2, ...; `pid` is that of local rank 0
    phases_ms: Mapping[str, float] = field(default_factory=dict)  # see `WorkerStatus`
    profile: StepProfile | None = None
    blocks: BlockStatus | None = None  # None in a job without partitioned weights


@dataclass(frozen=True, slots=True)
class AgentProgress:
    """The capacity and load of an agent that offers to run workers in a multi-host job."""

    host: str  # its name
    room: int  # the number of workers that it can run
    workers: int  # the number of slots assigned to it
    lost_room: int = 0  # see `AgentStatus`
    machine: str = ""  # see `AgentStatus`

    @property
    def free(self) -> int:
        """The number of additional workers that the agent can run."""
        return max(0, self.room - self.workers)


@dataclass(frozen=True, slots=True)
class Progress:
    """The job's training progress, which the leader computes from status messages. It is not in the Raft log."""

    step: GlobalStep = GlobalStep(0)  # steps that have been applied somewhere
    epoch: int = 0
    means: Mapping[str, float | None] = field(default_factory=dict)
    samples_per_s: float = 0.0
    steps_per_s: float = 0.0
    first_step_at: float | None = None
    workers: tuple[WorkerProgress, ...] = ()
    training: Training | None = None
    cursor: Cursor | None = None  # the data position of the step in progress
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # by run.evaluate, or logged between two epochs
    evaluated_at: GlobalStep | None = None  # the global step of the newest of these values
    agents: tuple[AgentProgress, ...] = ()  # none in a job with one agent
    unhosted: int = 0  # workers that wait for a host, in a job on several
    version: Literal[1] = 1
    stepped_at: float | None = None  # Unix time of the last step; None if there was none after `watched_since`
    watched_since: float | None = None
    usual_step_s: float | None = None
    stack_requests: tuple[str, ...] = ()  # the ids of the open requests of `orch stacks`, which each agent answers
    results: str = ""  # see `AgentStatus`
    warning: WarningSignal | None = None  # the newest signal of any agent; all agents forward it to their workers
    dashboards: tuple[Attachment, ...] = ()  # the attached dashboards that hold a lease at the leader
    cursor_step: GlobalStep | None = None  # the step to which `cursor` belongs, if only `step` is known to be later
