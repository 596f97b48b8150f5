"""The replicated state of an `orch torchrun` job, which is stored in `ClusterState.mode_state`.

A *generation* is one set of processes with one ``torch.distributed`` world. To the rest of orch it is the view with the
same number, and its rank 3 in generation 2 is the worker ``w3.2``. Points in time are Unix seconds.
"""

import functools
from dataclasses import dataclass, field

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Cause, ClusterState, Failure
from orch_core.contracts.ids import AgentId, SlotId, WorkerId, worker_id
from orch_torchrun.reports import SaveReport
from orch_torchrun.restart_args import Match, Search


@dataclass(frozen=True, slots=True)
class Member:
    """A host of a generation."""

    agent: AgentId
    boot: str  # see `HostReport.boot`
    name: str
    address: str
    first_rank: int
    processes: int
    probe_port: int = 0  # see `agent.probes`; 0: it has none
    machine: str = ""  # the name by which the rule for bad hosts knows it

    @property
    def ranks(self) -> range:
        """The global ranks of the host's processes."""
        return range(self.first_rank, self.first_rank + self.processes)


@dataclass(frozen=True, slots=True)
class Ending:
    """The leader's order to end a generation, with the reason as far as it is known."""

    cause: Cause
    reason: str
    at: float
    delay_s: float = 0.0  # how long agents wait before they signal their processes
    hang: Failure | None = None
    is_absence: bool = False  # a member is lost or leaving
    absent_rank: int = 0  # the first rank of that member
    is_local_hang: bool = False  # the other ranks wait for those of one host
    has_crashed: bool = False  # a rank has failed during a planned end, so no save can follow

    @property
    def allows_save(self) -> bool:
        """Whether all ranks are thought to be well, so that it is worth waiting for their save."""
        return not (self.cause.is_failure or self.has_crashed)


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The facts about earlier generations that a generation needs for its saves."""

    crashes: int = 0
    can_resume: bool = False  # see `SaveReport`
    newest_save: str = ""  # this and the following fields: see `SaveReport`
    sizes: tuple[int, ...] = ()
    plan: str = ""


@dataclass(frozen=True, slots=True)
class Generation:
    """A generation: the script's processes between two restarts. Their store runs on the first member."""

    number: int
    members: tuple[Member, ...]
    store_port: int
    began_at: float
    ending: Ending | None = None
    is_over: bool = False  # none of its processes can train any more
    completed: tuple[AgentId, ...] = ()  # the members whose processes have all completed the script
    first_step: int | None = None  # the job's step at which it began; None until it has made a step
    is_estimate: bool = False  # `first_step` is unknown, so its steps count from 0
    steps_behind: int = 0  # if it has begun from scratch: its steps until it has caught up with all earlier ones
    is_stall_reported: bool = False
    cut_short: str = ""  # a message that names processes which ranks had left running, and which were killed
    silent: tuple[AgentId, ...] = ()  # the members whose agents do not report, although their ranks may be training
    is_hang_reported: bool = False  # the present stall has been reported as a hang
    slow_s: float = 0.0  # the idle time in its newest event `slow`
    inherited: Inheritance = Inheritance()
    saves: SaveReport = field(default_factory=SaveReport)  # the newest one that the leader has recorded
    is_spare_reported: bool = False  # the user knows that the job does not restart to use further hosts
    awaits_resize: bool = False  # the ranks are asked to save, so that the job can continue on other hosts
    restart_args: tuple[str, ...] = ()  # follow the script's own arguments
    warning_signal: int = 0  # the number of a SIGUSR1 or SIGUSR2 that the agents pass on to its ranks

    @property
    def passed_on(self) -> Inheritance:
        """The `inherited` of the next generation."""
        old = self.inherited
        new = self.saves
        crashes = old.crashes + (self.ending is not None and self.ending.cause.is_failure)
        return Inheritance(
            crashes=crashes,
            can_resume=old.can_resume or new.can_resume,
            newest_save=new.name or old.newest_save,
            sizes=new.sizes or old.sizes,
            plan=new.plan or old.plan,
        )

    @property
    def needed(self) -> tuple[Member, ...]:
        """The members that have not completed the script."""
        return tuple(member for member in self.members if member.agent not in self.completed)

    @property
    def size(self) -> int:
        """The number of processes on all hosts."""
        return sum(member.processes for member in self.members)

    def member_of(self, worker: WorkerId) -> Member:
        """Return the member that runs a worker of this generation."""
        return next(member for member in self.members if worker in map(self.worker, member.ranks))

    def worker(self, rank: int) -> WorkerId:
        """Return the id under which orch shows a rank of this generation."""
        return worker_id(SlotId(f"w{rank}"), self.number)


@dataclass(frozen=True, slots=True)
class Failures:
    """The record of past failures from which `leader.restart_limit` decides."""

    total: int = 0
    recent: tuple[float, ...] = ()  # the times of those that count under orch's rule
    signature: str = ""  # of the newest
    repeats: int = 0  # consecutive failures with that signature that got no further than the first of them
    furthest: int = 0  # the step that those have reached
    without_steps: int = 0  # consecutive failures before the first step
    best: int = 0  # the furthest step that any failed generation has reached


@dataclass(frozen=True, slots=True)
class Interruption:
    """The beginning of a pause in training, which lasts until a later generation has made a step."""

    cause: Cause
    last_step_at: float
    noticed_at: float


@dataclass(frozen=True, slots=True)
class JobState:
    """All that the coordinators replicate for this plugin."""

    generation: Generation | None = None  # the newest
    failures: Failures = Failures()
    not_before: float = 0.0  # the earliest time for the next generation
    short_since: float | None = None  # since when there have been too few hosts
    spare_since: float | None = None  # since when more hosts could be used, but fewer than are wanted
    interruption: Interruption | None = None
    first_steps: tuple[tuple[int, int], ...] = ()  # (generation, `first_step`) of the first and of the newest ones
    furthest: int = 0  # an upper bound of the step that generations before the newest one with a step have reached
    unknown_base: int = 0  # an upper bound of the step at which that newest one began, if its steps count from 0
    trained_size: int = 0  # the number of ranks in the newest generation that has made a step
    unsaved_steps: int = 0  # of that generation, once it is over; only with `--autosave`
    search: Search | None = None  # this and the following fields: see `leader.restart_path`
    match: Match | None = None  # of the newest generation
    suspects: tuple[Match, ...] = ()

    @property
    def can_resume(self) -> bool:
        """Whether the script has shown that autosave resumes it."""
        return self.generation is not None and self.generation.passed_on.can_resume

    def allows(self, size: int) -> bool:
        """Return whether a generation may have `size` ranks. With `--autosave` they must keep the global batch."""
        sizes = () if self.generation is None else self.generation.passed_on.sizes
        return not sizes or size in sizes


def state_of(cluster_state: ClusterState) -> JobState:
    """Return the plugin's part of a cluster state."""
    return _decode(cluster_state.mode_state or "{}")


@functools.lru_cache(4)
def _decode(text: str) -> JobState:
    return codec.decode(JobState, text)
