"""The settings of an `orch torchrun` job for which `JobSpec` has no field."""

import functools
from dataclasses import dataclass

from orch_core.contracts import codec
from orch_core.contracts.job import JobSpec

MODE = "torchrun"
STDOUT, STDERR = 1, 2  # the bits of `--redirects` and `--tee`, which are also the file descriptors
SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
REPORTING_S = 1.0
HOW_TO_RESTART = (
    "to get restarts, add --max-restarts N if the script loads its checkpoint by itself, --restart-args if it needs a "
    "flag for that, or --autosave DIR if it uses transformers' Trainer"
)


@dataclass(frozen=True, slots=True)
class Settings:
    """The values of torchrun's flags. If a command is started on each host, each agent has those of its own."""

    processes: int = 1  # per host
    min_hosts: int = 1
    max_hosts: int = 1
    restart_limit: int | None = None  # `--max-restarts`, for the whole job; None: see `leader.restart_limit`
    run_id: str = "none"
    role: str = "default"
    node_rank: int | None = None  # None: the leader orders the hosts
    store_host: str = ""  # `--master-addr` or `--local-addr`, in a job on one host
    store_port: int = 0  # `--master-port`, in a job on one host; 0: any free port
    no_python: bool = False
    virtual_local_rank: bool = False
    log_dir: str = ""  # "": in the job's folder
    redirects: tuple[int, ...] = ()  # STDOUT and STDERR bits by local rank
    tee: tuple[int, ...] = ()
    shown_ranks: tuple[int, ...] = ()  # `--local-ranks-filter`; empty: all
    signals: str = SIGNALS
    join_timeout_s: float | None = None  # how long to wait for `min_hosts`; None: without a limit
    last_call_s: float = 30.0  # how long to wait for more hosts once there are enough
    patience_s: float = 10.0  # the unit of the limits in `leader.hangs`
    keep_alive_s: float = 15.0  # how long a host may be silent while the script makes no step; see `leader.silence`
    autosave: str = ""  # the folder of `--autosave`
    autosave_every_s: float | None = None  # None: chosen from the duration of a save and the rate of failures
    restart_args: tuple[str, ...] = ()  # with their placeholders
    earlier_runs: tuple[tuple[float, float], ...] = ()  # the starts and ends of the runs that `restart_args` resume

    @property
    def asks_for_restarts(self) -> bool:
        """Whether the user has declared that the script can resume, or has provided for that."""
        return bool(self.restart_limit or self.restart_args or self.autosave)

    def encode(self) -> str:
        """Return the value for `JobSpec.mode_settings`."""
        return codec.encode(self).decode()


def settings_of(spec: JobSpec) -> Settings:
    """Return the settings that a job's spec carries."""
    return _decode(spec.mode_settings)


def scratch_advice(settings: Settings) -> str:
    """Return the remedy for a script that has not resumed after a restart."""
    if settings.restart_args:
        return "check that the script loads the checkpoint that --restart-args names"
    return "make it load its checkpoint, or give its flag for that as in --restart-args '--resume {newest:out/*.pt}'"


def reporting_s(grace_s: float) -> float:
    """Return the end of the grace period that is left for reporting a save that has taken too long."""
    return min(REPORTING_S, grace_s / 4)


@functools.lru_cache(4)
def _decode(text: str) -> Settings:
    return codec.decode(Settings, text)
