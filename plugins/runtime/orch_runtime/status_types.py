"""The types of a job's status: a coordinator's answer, and what `orch status --json` adds to it.

The status is kept as plain dicts, so that fields from a coordinator of another orch release reach the user unchanged. A
key is declared as required only if every release sends it. Read the other keys with `get`.

Some values are dataclasses encoded as JSON. Such a value is either typed as `object` and decoded with
`codec.from_json`, or typed as a TypedDict that lists only the keys that the runtime reads.
"""

from collections.abc import Mapping
from typing import Any, Literal, NotRequired, TypedDict

from orch_core.contracts.ids import WorkerId


class BlocksJson(TypedDict):
    """A worker's share of the job's embedding tables and of their traffic, as JSON (see `BlockStatus`)."""

    blocks: int
    rows: int
    missing_copies: int
    bytes_sent: int
    bytes_received: int


class WorkerRow(TypedDict):
    """One worker's state and progress in a job's status, as JSON (see `WorkerProgress`)."""

    id: WorkerId
    pid: int | None
    host: str
    state: str
    shards: list[int]
    step: int | None
    doing: str
    pass_ms: float
    owned_bytes: NotRequired[int]
    blocks: NotRequired[BlocksJson | None]
    other_pids: NotRequired[list[int]]
    reached: NotRequired[list[str]]  # the peers that have answered its connection probes
    unreachable: NotRequired[list[str]]
    profile: NotRequired[dict[str, float] | None]  # a `StepProfile`
    phases_ms: NotRequired[dict[str, float]]


class HostRow(TypedDict):
    name: str
    address: str | None
    room: int
    workers: int
    free: int
    node: NotRequired[str]  # the scheduler's name for its machine


class CoordinatorRow(TypedDict):
    id: str
    address: str
    host: NotRequired[str | None]  # only if the coordinators move
    pid: int | None
    role: str


class EvidenceRow(TypedDict):
    """One failure that suggests that a host is faulty, as JSON (see `HostFailure`)."""

    at: float
    text: str


class SetAsideRow(TypedDict):
    host: str
    since: float
    evidence: list[EvidenceRow]
    restore: str  # a shell command


class ProblemRow(TypedDict):
    kind: str
    text: str
    remedy: str


class StoryRow(TypedDict):
    """One entry in the job's timeline that `orch status` shows, as JSON (see `story.Entry`)."""

    at: float
    step: int | None
    text: str
    remedy: str


class CheckpointRow(TypedDict):
    at: float
    name: str | None
    step: int | None
    run: int


class HistoryJson(TypedDict):
    counts: object  # HistoryCounts
    time: Mapping[str, float]
    runs: list[object]
    incidents: list[object]
    checkpoints: list[CheckpointRow]
    events: NotRequired[list[object]]  # only in `orch history --json`


class ViewJson(TypedDict):
    """A view's number and members, as JSON. It comes from a `View`, or from a `ViewSummary` after the job's end."""

    number: int
    members: list[object]


class FailureJson(TypedDict):
    worker: str
    kind: str
    message: str


class CodeJson(TypedDict):
    digest: str


class UpdateJson(TypedDict):
    """The progress of `orch update`, which replaces the code of a running job, as JSON (see `UpdateReport`)."""

    id: str
    stage: str
    code: CodeJson
    step: int | None
    error: str
    traceback: str


class NewestCheckpoint(TypedDict):
    name: str
    step: int | None
    age_s: float | None


class Advance(TypedDict, total=False):
    """The part of a status that shows whether training is making progress.

    The leader or an agent measures the times, and `orch status` adds `state` and `text`.
    """

    idle_s: float | None
    is_lower_bound: bool
    usual_step_s: float | None
    state: str
    text: str


class StateFields(TypedDict):
    """The part of a status that comes from the cluster state. The counts are None if no coordinator answers."""

    status: str  # a JobStatus
    view: ViewJson | None
    checkpoints: list[str]
    revision: int
    started_at: float
    reached_at: NotRequired[float | None]
    wanted: int | None
    min_workers: int
    max_workers: int
    formed: int | None
    views: int | None
    restarts: int | None
    leader_changes: int | None
    lost_steps: int | None
    stop: str
    code: NotRequired[CodeJson | None]
    update: NotRequired[UpdateJson | None]
    finished: Mapping[str, object] | None  # Finished
    failure: FailureJson | None
    partitions: list[object]  # Partition
    out_of_service: NotRequired[list[object]]  # OutOfService
    set_aside: NotRequired[list[SetAsideRow]]
    events: list[object]  # Event


class ProgressFields(TypedDict):
    """The part of a status that comes from the leader's `Progress`. Numbers that are not finite are None."""

    step: int
    epoch: int
    means: Mapping[str, float | None]
    evaluated: NotRequired[Mapping[str, float | None]]
    evaluated_at: NotRequired[int | None]
    samples_per_s: float | None
    steps_per_s: float | None
    first_step_at: float | None
    training: Mapping[str, object] | None  # Training
    workers: list[WorkerRow]
    hosts: NotRequired[list[HostRow]]
    unhosted: NotRequired[int]


class ReaderFields(TypedDict, total=False):
    """The part of a status that `orch status` adds from the job's folder."""

    end: Mapping[str, object] | None  # job_outcome.End
    summary: Mapping[str, object]  # as any release has stored it
    message: str
    runs_on: str  # the only host on which the job answers, if that is not this one
    silent_workers: list[str]
    problems: list[ProblemRow]
    story: list[StoryRow]
    history: HistoryJson
    continues: list[str]
    others: list[str]


class StatusJson(StateFields, ProgressFields, ReaderFields):
    """A job's whole status."""

    version: Literal[1]
    job: str
    by: str | None  # the coordinator that has answered
    checkpoint: NotRequired[NewestCheckpoint | None]
    total_steps: NotRequired[int | None]
    warnings: NotRequired[list[str]]  # about the job's result, as in its summary
    insights: NotRequired[list[dict[str, Any]]]  # each is an `Insight`; the largest cost comes first
    remaining_s: NotRequired[float | None]
    leader: str | None
    term: int
    quorum: bool
    stale: bool
    coordinators: list[CoordinatorRow]
    survives: NotRequired[int | None]
    manager: NotRequired[str | None]
    dashboard: NotRequired[str | None]
    mode: NotRequired[str]
    procs_per_worker: NotRequired[int]
    age_s: NotRequired[float | None]
    progress: NotRequired[Advance | None]
    recent_events: NotRequired[list[object]]  # Event; `orch status` moves them into the history
