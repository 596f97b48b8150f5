"""The summary of a job, as `--summary FILE` writes it. Names are fixed; later releases add to them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from orch_core.contracts.cluster_state import Failure, Recovery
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
class Summary:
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
    resumed_at: int = 0  # the step with which it began, because it has gone on from a checkpoint
    inexact: str = ""  # why it is not bit-exact
    cuts: str = ""  # into how many shards batches were cut, as --shards takes it: "3,5@120"
    evaluated: Mapping[str, float | None] = field(default_factory=dict)  # by run.evaluate, or logged between two epochs
    evaluated_at: int | None = None  # so many steps were made when the newest of these came
    failure: Failure | None = None  # why it has failed
    left: bool = False  # this host has left a job on several hosts, which may go on there
    version: Literal[1] = 1
