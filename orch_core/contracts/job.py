"""What a job is: the values that are fixed when it starts and stored with it."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.cursor import Reshardings
from orch_core.contracts.ids import CoordinatorId, JobName

DEFAULT_SHARDS = 12  # of a spec that says nothing else
DEFAULT_BUCKET_BYTES = 25 * 1024 * 1024
DEFAULT_CHECK_EVERY = 100
DEFAULT_KEEP_OLDER = 4
NEWEST = "newest"  # in place of a checkpoint's name: the newest one that a worker finds
UNHEARD = "unheard"  # the same, of this run only: there may be one, although no leader has heard of it


def read_interval(text: str) -> tuple[int, float]:
    """Of checkpoints: steps, or else seconds. Raises ValueError with a sentence's end."""
    number, by_time = text.removesuffix("s"), text.endswith("s")
    try:
        found = float(number) if by_time else int(number)
    except ValueError:
        found = 0
    if not 0 < found < math.inf:
        raise ValueError("give a number of steps, such as 500, or of seconds, such as 60s")
    return (0, found) if by_time else (int(found), 0.0)


class JobStatus(StrEnum):
    """Where a job stands. The last four are final and stand in the summary, too."""

    STARTING = "starting"
    RUNNING = "running"
    WAITING = "waiting"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"
    INTERRUPTED = "interrupted"

    @property
    def final(self) -> bool:
        return self in (JobStatus.FINISHED, JobStatus.STOPPED, JobStatus.FAILED, JobStatus.INTERRUPTED)


@dataclass(frozen=True, slots=True)
class JobSpec:
    """What the user asked for. Everything that the bits of the weights depend on is in here."""

    name: JobName
    seed: int = 0
    shards: int = DEFAULT_SHARDS
    cuts: Reshardings = ()  # from which step on batches are cut into how many shards instead
    fixed_shards: bool = True  # `orch scale` does not change their number
    workers: int = 1
    min_workers: int = 1
    max_workers: int = 1
    servers: int = 0  # in addition, for a strategy that has some
    max_restarts: int = 3
    check_every: int = DEFAULT_CHECK_EVERY
    step_timeout_s: float | None = None  # a worker that the others have waited for so long is replaced; None: never
    bucket_bytes: int = DEFAULT_BUCKET_BYTES
    threads: int = 1  # torch's intra-op threads: some kernels' bits depend on them
    deal: str = "fluid"  # a slow worker gets fewer shards; or "equal". The weights are the same
    transport: str = "auto"  # of gradients: "links" or "collective". The weights are the same
    overlap: str = "auto"  # rounds begin inside the backward pass: "on" or "off". The weights are the same
    sync: str = "allreduce"
    sync_options: Mapping[str, str] = field(default_factory=dict)
    consensus: str = "raft"
    telemetry: str = ""  # the plugin that exports what every process measures; "": none
    checkpoint: str = ""  # where checkpoints go; "": nowhere
    checkpoint_every_s: float = 60.0
    checkpoint_every_steps: int = 0  # instead of that; 0: by the time
    keep_last: int = 3  # of the newest checkpoints
    keep_older: int = DEFAULT_KEEP_OLDER  # in addition, spread over the run
    keep_best: str = ""  # a Metric, by which the best one is chosen that stays, too
    grace_s: float = 9.0  # from SIGTERM to SIGKILL, as far as whoever sends them allows
    resume: tuple[str, ...] = ()  # checkpoints to begin with, the best one last; or NEWEST, whatever each host has
    auto_resume: bool = False  # with NEWEST: the job begins if there is none at all
    integrations: bool = True  # plugins fit the frameworks that the script imports to orch
    script: str = ""
    module: bool = False  # `-m MODULE`
    args: tuple[str, ...] = ()
    version: Literal[1] = 1
    per_worker_batches: int = 0  # each of this many shards gets a whole batch of a framework; 0: they share one

    @property
    def shares_place(self) -> bool:
        """Its checkpoints are not in the job's folder, but where other jobs may have theirs, too."""
        return bool(scheme_of(self.checkpoint)) or self.checkpoint.startswith("/")

    def checkpoint_url(self, home: str) -> str:
        """Where this job's checkpoints are. `home`: the folder of all jobs on this host."""
        place = self.checkpoint
        if not self.shares_place:
            return f"{home}/{self.name}/{place}"
        return f"{place}{self.name}" if place.endswith("/") else f"{place}/{self.name}"


@dataclass(frozen=True, slots=True)
class CoordinatorAddress:
    """Where one replica is reached. Both are host:port."""

    id: CoordinatorId
    address: str  # gRPC: workers, agents, the command line
    peer_address: str = ""  # the replicas' own traffic


@dataclass(frozen=True, slots=True)
class JobFile:
    """``job.json`` in the job's folder, mode 0600: how the processes of a job find each other."""

    job: JobName
    agent_pid: int
    coordinators: tuple[CoordinatorAddress, ...]
    token: str
    spec: JobSpec
    started_at: float  # Unix time, seconds
    insecure: bool = False  # connections to other hosts are not encrypted, and the user accepts that
    again: tuple[str, ...] = ()  # what is typed after `orch` to go on with the job
    directory: str = ""  # where that is typed
    on: str = ""  # the engine that starts its agents, as `orch run --on` was given it; "": none does
    whereabouts: str = ""  # a file that says where the coordinators are now, if they may move
    version: Literal[1] = 1

    @property
    def tls_token(self) -> str:
        """With which connections to other hosts are encrypted; "": they are not."""
        return "" if self.insecure else self.token
