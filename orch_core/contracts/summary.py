"""The summary of a job, as `--summary FILE` writes it. Field names are stable; later releases may add fields."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from orch_core.contracts.cluster_state import Failure, Recovery
from orch_core.contracts.code_update import UpdateReport
from orch_core.contracts.ids import GlobalStep, JobName, ViewNumber, WorkerId
from orch_core.contracts.job import JobStatus


@dataclass(frozen=True, slots=True)
class ViewSummary:
    number: ViewNumber
    members: tuple[WorkerId, ...]
    reason: str
    at_step: GlobalStep
    at_s: float


@dataclass(frozen=True, slots=True)
class HistoryCounts:
    """The totals of a job's history, over all its runs and hosts."""

    runs: int = 0
    incidents: int = 0
    failures: int = 0  # lost workers, and runs that were killed as a whole or have failed without losing one
    lost_workers: int = 0
    lost_hosts: int = 0
    lost_steps: int = 0  # that were computed again, as far as that is known
    leader_changes: int = 0
    checkpoints: int = 0
    missing_events: int = 0  # that have not reached this host, so the other counts may be too low


@dataclass(frozen=True, slots=True)
class Summary:
    """The outcome and statistics of a job that has ended."""

    job: JobName
    status: JobStatus
    steps: int
    epochs: int
    samples: int  # trained on
    fill: int  # always 0: no step reads samples of the next epoch any more
    shards: int  # at the beginning
    seed: int
    bit_exact: bool
    weights_sha256: str | None
    final: Mapping[str, float | None]
    wall_s: float
    first_step_s: float | None
    steps_per_s: float
    lost_steps: int
    views: tuple[ViewSummary, ...]
    recoveries: tuple[Recovery, ...]
    restarts: int
    leader_changes: int
    resumed_at: int = 0  # the global step of the checkpoint from which the job resumed
    inexact: str = ""  # why it is not bit-exact
    cuts: str = ""  # the shard counts used, in the format of --shards: "3,5@120"
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # by run.evaluate, or logged between two epochs
    evaluated_at: int | None = None  # the global step of the newest of these values
    failure: Failure | None = None  # why it has failed
    left: bool = False  # this host left a multi-host job, which may still run on the other hosts
    version: Literal[1] = 1
    mode: str = ""  # see `JobSpec.mode`
    procs_per_worker: int = 1
    code: str = ""  # the digest of the Python files with which the job has ended; "" under plain Python
    commit: str = ""  # see `CodeVersion.commit`
    skipped_steps: str | None = None  # in the format of --skip-steps; None unless training has ended
    rollbacks: int = 0  # after the workers' states had differed; `lost_steps` includes the repeated steps
    update: UpdateReport | None = None  # the last `orch update` of this run
    history: HistoryCounts | None = None  # unlike the other fields, it includes the runs that this one has resumed
    repeat_with: str = ""  # the options of `orch run` that affect the weights; "" unless training has ended
    warnings: tuple[str, ...] = ()  # reasons to doubt that the result is that of an undisturbed run
