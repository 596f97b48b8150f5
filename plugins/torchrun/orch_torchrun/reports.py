"""The report that each agent sends to the leader in `AgentStatus.mode_report`. Points in time are Unix seconds."""

import functools
import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from orch_core.contracts import codec
from orch_core.contracts.ids import AgentId
from orch_torchrun.restart_args import Found

FOLLOW_UP = re.compile(
    r"DistNetworkError|ncclRemoteError|remote process exited|NCCL communicator was aborted"
    r"|gloo.*(closed by peer|reset by peer|Broken pipe|Connection refused|Socket closed|Read error|Timed out)",
    re.IGNORECASE | re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class Exit:
    """The way in which a rank's process ended."""

    code: int  # as in subprocess: negative means a signal
    at: float  # when it raised its exception, or else when it was reaped
    was_asked: bool = False  # its agent had signaled it before that time, so its exit code means nothing
    error: str = ""  # the exception's type and message
    traceback: str = ""

    @property
    def is_follow_up(self) -> bool:
        """Whether the error reports a lost connection, and so is probably the effect of another rank's failure."""
        return FOLLOW_UP.search(self.error) is not None

    @property
    def is_own_failure(self) -> bool:
        """Whether the process has failed by itself, and was not ended by its agent or by another rank's failure."""
        return self.code != 0 and not self.was_asked and not self.is_follow_up


@dataclass(frozen=True, slots=True)
class Stack:
    """The stack of a rank's main thread."""

    frame: str  # the innermost frame of user code: "train.py:33 in main"
    in_collective: bool  # the innermost frame is one in which a process waits for other ranks
    text: str
    line: int = 0  # of `frame`


@dataclass(frozen=True, slots=True)
class RankReport:
    """The state of one process of a generation."""

    rank: int
    pid: int
    started_at: float
    steps: int = 0  # optimizer steps of this process
    first_step_at: float | None = None
    last_step_at: float | None = None
    steps_per_s: float = 0.0
    pass_s: float = 0.0  # from the end of a step to the first gradient of the next; 0: unknown
    stalled_s: float = 0.0  # time without a step
    quiet_s: float = 0.0  # time without computation or I/O, and with an unchanged stack
    stopped_s: float = 0.0  # time for which it has been stopped, as by SIGSTOP
    stack: Stack | None = None  # None while it is working
    exit: Exit | None = None
    is_unkillable: bool = False  # SIGKILL has not ended it, so its agent has given it up and made up its `exit`

    @property
    def late_s(self) -> float:
        """The time without a step beyond that of two usual steps."""
        return self.stalled_s - (2 / self.steps_per_s if self.steps_per_s else 0.0)


@dataclass(frozen=True, slots=True)
class StartEvidence:
    """The facts from which the leader infers the step at which a generation has resumed."""

    optimizer_steps: int = 0  # the optimizer's own count before its first step; 0 if it has none
    same_weights: tuple[tuple[int, int], ...] = ()  # the earlier (generation, its steps) with the same weights
    is_complete: bool = False  # the optimizer has no state, and the weights were compared with every earlier step's


class SaveVote(IntEnum):
    """A rank's vote on what all ranks do between two steps. The highest vote wins."""

    TRAIN = 0
    SAVE = 1
    RESIZE = 2  # save, and wait to be killed if the save has succeeded
    LEAVE = 3  # save, and wait to be killed even if the save has failed


@dataclass(frozen=True, slots=True)
class SaveReport:
    """The state of a generation's saves. Its ranks agree on it, so the newest report of any host is enough."""

    serial: int = 0  # grows with each change
    can_save: bool = False  # the script takes part in votes
    can_resume: bool = False  # the script has voted, or has imported a framework that `--autosave` covers
    is_parked: bool = False  # the ranks make no further step, and wait to be killed
    attempts: int = 0  # to save
    request: int = 0  # the newest `ClusterState.save` for which an attempt was made
    error: str = ""  # of the newest attempt
    steps: int = 0  # `RankReport.steps` at the newest complete save
    took_s: float = 0.0  # of that save
    name: str = ""  # of that save. This and the following fields are set only with `--autosave`
    first_step: int | None = None  # the job's step at which the generation has resumed
    sizes: tuple[int, ...] = ()  # the numbers of ranks that can keep the global batch
    plan: str = ""  # the framework adapter's decisions, which later generations get back
    own_steps: int = 0  # `RankReport.steps` at the newest checkpoint that the script has written by itself
    unsaved_result: str = ""  # the error of the save with which one of the script's trainings has ended
    warnings: tuple[str, ...] = ()
    refusal: str = ""  # why the job must end without a restart

    @property
    def last_error(self) -> str:
        """The error of the save with which training has ended, or "" if there was no time for that attempt."""
        return self.error if self.is_parked or not self.can_save else ""

    @staticmethod
    def newest(reports: Iterable[SaveReport]) -> SaveReport:
        """Return the newest of several ranks' reports. Only a refusal may come from a single rank."""
        return max(reports, key=lambda one: (bool(one.refusal), one.serial))


@dataclass(frozen=True, slots=True)
class HostReport:
    """An agent's readiness for a generation, and the state of its processes in the newest one that it has seen."""

    boot: str  # differs between two agents with the same id
    address: str
    processes: int  # how many it runs in a generation
    node_rank: int | None = None
    is_warm: bool = False  # it can start processes without waiting for imports
    store_port: int = 0  # of a store that no generation has used; 0: there is none at the moment
    generation: int = 0  # the newest that it has seen, even if it is no member
    is_busy: bool = False  # a rank is being forked, or it or one of its descendants is alive
    ranks: tuple[RankReport, ...] = ()
    evidence: StartEvidence | None = None  # known once its first rank has begun a step
    job_started_at: float = 0.0  # as the agent's job file has it
    cut_short: str = ""  # see `Generation.cut_short`
    probe_port: int = 0  # of the store at `store_port`
    answering: tuple[AgentId, ...] = ()  # this and `refusing`: silent members, by what `agent.probes` has found
    refusing: tuple[AgentId, ...] = ()
    saves: SaveReport = SaveReport()
    found: Found | None = None  # for `--restart-args`

    def encode(self) -> str:
        """Return the value for `AgentStatus.mode_report`."""
        return codec.encode(self).decode()


@functools.lru_cache(1024)
def decode_report(text: str) -> HostReport:
    """Decode the value of `AgentStatus.mode_report`."""
    return codec.decode(HostReport, text)
