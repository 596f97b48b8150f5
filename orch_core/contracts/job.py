"""The definition of a job: the settings that are fixed when it starts, and the file that stores them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.cursor import Reshardings
from orch_core.contracts.ids import CoordinatorId, JobName
from orch_core.contracts.wrapper import Wrapper

DEFAULT_SHARDS = 12  # the default of `JobSpec.shards`
WORKERS_LIMIT = 1024  # the supported size of a job
DEFAULT_BUCKET_BYTES = 25 * 1024 * 1024
DEFAULT_CHECK_EVERY = 100
DEFAULT_KEEP_OLDER = 4
SAVED_STATE = "cluster-state.json"  # in the folder of an agent whose coordinator can move
NEWEST = "newest"  # a placeholder for a checkpoint name: the newest checkpoint that a worker finds
UNHEARD = "unheard"  # like NEWEST, but only of this run, which may have written one that no leader knows of


def read_interval(text: str) -> tuple[int, float]:
    """Parse a checkpoint interval such as "500" or "60s" into (steps, seconds), one of which is 0.

    Raises:
        ValueError: The text is not a positive interval. The message is a hint to append to an error.
    """
    number, by_time = text.removesuffix("s"), text.endswith("s")
    try:
        found = float(number) if by_time else int(number)
    except ValueError:
        found = 0
    if not 0 < found < math.inf:
        raise ValueError("give a number of steps, such as 500, or of seconds, such as 60s")
    return (0, found) if by_time else (int(found), 0.0)


class JobStatus(StrEnum):
    """The status of a job. FINISHED, STOPPED, FAILED and INTERRUPTED are final and appear in the summary."""

    STARTING = "starting"
    RUNNING = "running"
    WAITING = "waiting"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"
    INTERRUPTED = "interrupted"

    @property
    def final(self) -> bool:
        """Whether a job with this status has ended."""
        return self in (JobStatus.FINISHED, JobStatus.STOPPED, JobStatus.FAILED, JobStatus.INTERRUPTED)


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The settings of a job that `orch run --on` has submitted, from which any of its hosts can create its launcher."""

    backend: str  # the name of the launcher plugin; "": the user starts a command on each host
    target: str = ""  # the text after the colon: `h1,h2` in `ssh:h1,h2`
    options: Mapping[str, str] = field(default_factory=dict)
    per_host: int = 1  # workers per agent
    spares: int = 0  # agents in addition to those that the workers need
    coordinators: int = 0  # how many to keep on different hosts; 0: they stay on the submitting host
    grace_s: float | None = None  # `--grace`, if the user has given it
    folder: str = ""  # the job's folder on the submitting host
    directory: str = ""  # the agents' working directory
    python: str = ""  # the agents' interpreter
    code: str = ""  # the SHA-256 of the archive of the script's folder, if that is sent to the hosts
    follows: float = 0.0  # the start time of a job at the same endpoint whose end the first host has seen
    endpoint: str = ""  # without a backend: the address at which the commands meet
    scheduler_job: str = ""  # without a backend: the first host's scheduler job, such as "SLURM_JOB_ID=7"
    keeps_hosts: bool = False  # see `Launcher.keeps_hosts`

    def __str__(self) -> str:
        return f"{self.backend}:{self.target}" if self.target else self.backend

    def is_of_another(self, scheduler_job: str) -> bool:
        """Return whether both this job's `scheduler_job` and the given one are known, and differ."""
        return bool(self.scheduler_job and scheduler_job) and self.scheduler_job != scheduler_job


@dataclass(frozen=True, slots=True)
class CodeVersion:
    """The stored Python files that a job's workers run, whatever happens to the files on the disk."""

    digest: str  # the SHA-256 of their archive in the job's folder
    commit: str = ""  # the git commit that was checked out when they were stored; they may differ from it
    since: int = 0  # the global step from which this run trains with them, and with `JobSpec.args`
    stored_at: float = 0.0  # Unix time; it identifies the configuration files that are pinned with them. 0: none are


@dataclass(frozen=True, slots=True)
class StartOptions:
    """The options of `orch run` that checkpoints record, so that a job keeps them even if its folder is lost."""

    options: Mapping[str, tuple[str, ...]]  # "--workers": ("3",)
    withheld: tuple[str, ...] = ()  # further options, whose values are private
    gpus: int = 0  # of the host on which the command ran
    cores: int = 0


@dataclass(frozen=True, slots=True)
class JobSpec:
    """The settings with which a job was started, including every setting of orch that affects the trained weights."""

    name: JobName
    seed: int = 0
    shards: int = DEFAULT_SHARDS
    cuts: Reshardings = ()  # later shard counts, each with the step from which it applies
    fixed_shards: bool = True  # `orch scale` does not change the shard count
    workers: int = 1
    min_workers: int = 1
    max_workers: int = 1
    servers: int = 0  # dedicated servers in addition to the workers, if the sync strategy uses any
    max_restarts: int = 3
    check_every: int = DEFAULT_CHECK_EVERY
    step_timeout_s: float | None = None  # replace a worker that others wait for this long; None: hung devices; 0: off
    bucket_bytes: int = DEFAULT_BUCKET_BYTES
    threads: int = 1  # torch's intra-op threads: some kernels' bits depend on them
    deal: str = "fluid"  # shard assignment: "fluid" gives slow workers fewer shards, "equal" does not. Same weights
    transport: str = "auto"  # of gradients: "links" or "collective". The weights are the same
    overlap: str = "auto"  # start syncing during the backward pass: "auto", "on" or "off". Same weights
    sync: str = "allreduce"
    sync_options: Mapping[str, str] = field(default_factory=dict)
    consensus: str = "raft"
    telemetry: str = ""  # the plugin that exports what every process measures; "": none
    checkpoint: str = ""  # where checkpoints go; "": nowhere
    checkpoint_every_s: float = 60.0
    checkpoint_every_steps: int = 0  # if not 0, used instead of `checkpoint_every_s`
    keep_last: int = 3  # the number of recent checkpoints to keep
    keep_older: int = DEFAULT_KEEP_OLDER  # the number of older checkpoints to keep, spread over the run
    keep_best: str = ""  # a Metric as text; the best checkpoint by this metric is kept too
    grace_s: float = 9.0  # the expected time from SIGTERM to SIGKILL
    resume: tuple[str, ...] = ()  # checkpoints to resume from, the preferred one last; or NEWEST
    auto_resume: bool = False  # with NEWEST: start from scratch if there is no checkpoint
    integrations: bool = True  # load integration plugins for the frameworks that the script imports
    script: str = ""
    module: bool = False  # `-m MODULE`
    args: tuple[str, ...] = ()
    version: Literal[1] = 1
    per_worker_batches: int = 0  # this many shards each get a whole batch of a framework; 0: shards split one batch
    cluster: ClusterSpec | None = None  # None unless `orch run --on` has submitted the job
    device_patience_s: float = 600.0  # the least time without progress after which a device counts as hanging
    mode: str = ""  # the command plugin that runs the workers, such as "torchrun"; "": orch's own protocol
    mode_settings: str = ""  # that plugin's settings, as JSON
    procs_per_worker: int = 1  # the processes between which PyTorch shards one worker's copy of the model
    recut_after_s: float | None = None  # use fewer shards once workers have been missing this long; None: never
    code: CodeVersion | None = None  # None: workers read the files on the disk
    guard: str = ""  # the plugin that judges each step; "": none
    guard_options: Mapping[str, str] = field(default_factory=dict)
    skip_steps: str = ""  # steps that change nothing, such as "7,248-300"
    health_check: str = ""  # a shell command that must succeed on a host before it gets workers
    interface: str = ""  # names of the network interface between workers; "": that of the route to the coordinators
    mixed_hardware: bool = False  # members may have different CPUs and accelerators, and the result is not bit-exact
    start_options: StartOptions | None = None  # None unless `orch run` has started the job
    is_repeated: bool = False  # the command has `--auto-resume`, whether or not it has found a checkpoint
    other_arguments: str = ""  # a sentence about how `args` differ from those of the resumed run
    too_few_shards: int = 0  # with `recut_after_s`: an earlier run has run out of memory with this shard count
    wrapper: Wrapper | None = None  # the command, such as `accelerate launch`, by which the user has named the script
    main_timeout_s: float = 1800.0  # the longest wait for a new main worker; 0: training never pauses for it
    dashboard_plugin: str = "panel"  # the plugin that serves the job's page, if it has one
    consensus_options: Mapping[str, str] = field(default_factory=dict)
    pin: str = "all"  # what new workers read as it was at the start: "code", also configuration ("all"), or "none"

    @property
    def coordinators_move(self) -> bool:
        """Whether the leader places the coordinators on the job's hosts, and replaces lost ones."""
        return self.cluster is not None and self.cluster.coordinators > 0

    @property
    def shares_place(self) -> bool:
        """Whether checkpoints go to a URL or absolute path that other jobs may share, not into the job's folder."""
        return bool(scheme_of(self.checkpoint)) or self.checkpoint.startswith("/")

    def checkpoint_url(self, home: str) -> str:
        """Return the URL or path under which this job's checkpoints are stored.

        Args:
            home: The folder that contains the folders of all jobs on this host.
        """
        location = self.checkpoint
        if not self.shares_place:
            return f"{home}/{self.name}/{location}"
        return f"{location}{self.name}" if location.endswith("/") else f"{location}/{self.name}"


@dataclass(frozen=True, slots=True)
class CoordinatorAddress:
    """The two ``host:port`` addresses of a coordinator: one for clients and one for other replicas."""

    id: CoordinatorId
    address: str  # gRPC: workers, agents, the command line
    peer_address: str = ""  # consensus traffic between replicas


@dataclass(frozen=True, slots=True)
class JobFile:
    """The content of ``job.json`` (mode 0600) in the job's folder, by which the job's processes find each other."""

    job: JobName
    agent_pid: int
    coordinators: tuple[CoordinatorAddress, ...]
    token: str
    spec: JobSpec
    started_at: float  # Unix time, seconds
    insecure: bool = False  # the workers' links to other hosts are not encrypted, and the user accepts that
    again: tuple[str, ...] = ()  # the arguments to `orch` that resume the job
    directory: str = ""  # the working directory for that command
    on: str = ""  # the value of `orch run --on`; "" if no launcher backend starts the agents
    whereabouts: str = ""  # a file with the coordinators' current addresses, if they can move
    version: Literal[1] = 1
    founder: str = ""  # if the coordinators move: the one that founds their group, until another one has joined it
    revision: int = 0  # if the coordinators move: that of the cluster state from which `coordinators` are taken
    credentials: tuple[str, ...] = ()  # as secret as the token; see `certificate_authority.adopt`
    observers: str = field(default="", repr=False)  # their names and secret options as JSON; "" if there are none

    @property
    def tls_token(self) -> str:
        """The token used to encrypt the workers' links to other hosts, or "" if they are not encrypted."""
        return "" if self.insecure else self.token
