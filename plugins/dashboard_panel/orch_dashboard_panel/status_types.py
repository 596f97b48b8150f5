"""The types of a job's status: the keys of `orch status --json` that the dashboard reads, and those that it adds.

The status stays parsed JSON, so the REST API passes on all other keys. Most keys are optional, because the job may be
of another release, and because the dashboard starts before the first status arrives.
"""

from typing import Any, Literal, NotRequired, Required, TypedDict

from orch_runtime.api.status import CoordinatorRow, FailureJson, NewestCheckpoint, ProblemRow, WorkerRow

TelemetryState = Literal["received", "missing", "off"]


class ViewJson(TypedDict, total=False):
    """A list of workers that train together."""

    number: int
    members: list[Any]  # their form differs between a running job and its summary
    at_s: float  # since the job's start
    cause: str


class PartitionRow(TypedDict):
    """A network partition that has not healed."""

    ends: list[str]


class Progress(TypedDict, total=False):
    """The part of a status that shows whether training is advancing."""

    state: str | None
    text: str
    idle_s: float | None
    is_lower_bound: bool
    usual_step_s: float | None


class JobStatusJson(TypedDict, total=False):
    """A job's status, as `orch status --json` prints it."""

    job: Required[str]
    status: Required[str]  # "unknown" until the first status arrives
    mode: str  # the plugin that runs the job, such as "torchrun"
    started_at: float
    continues: list[str]  # the folders of the job's earlier runs

    by: str | None  # the coordinator that has answered
    stale: bool  # no leader has answered
    age_s: float | None
    leader: str | None
    term: int
    quorum: bool
    leader_changes: int | None
    coordinators: list[CoordinatorRow]
    survives: int | None  # the number of hosts that the coordinators can still lose
    dashboard: str | None  # the host whose dashboard is in use
    partitions: list[PartitionRow]

    view: ViewJson | None
    workers: list[WorkerRow]
    wanted: int | None
    min_workers: int
    max_workers: int
    procs_per_worker: int

    step: int
    total_steps: int | None
    steps_per_s: float | None
    samples_per_s: float | None
    remaining_s: float | None
    progress: Progress | None
    checkpoint: NewestCheckpoint | None

    problems: list[ProblemRow]
    warnings: list[str]
    failure: FailureJson | None
    message: str

    # The JSON of dataclasses, as any release has written it.
    insights: list[dict[str, Any]]
    events: list[dict[str, Any]]
    story: list[dict[str, Any]]
    history: dict[str, Any]
    summary: dict[str, Any]
    end: dict[str, Any] | None


class DashboardFields(TypedDict):
    """The keys that the dashboard adds to a job's status."""

    telemetry: TelemetryState
    is_large: NotRequired[bool]  # the pages summarize the job by host
    received_s: NotRequired[float]  # when the last status arrived, if updates have stopped
    ended_s: NotRequired[float]
    has_new_run: NotRequired[bool]  # the job was started again, and this status is that of the earlier run


class DashboardStatus(JobStatusJson, DashboardFields):
    """The status that the REST API serves."""


class PageStatus(DashboardStatus):
    """The status that the pages get."""

    now_s: float  # the current time, or the end of a job that is over
