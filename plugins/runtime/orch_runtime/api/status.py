"""The types of the rows in `orch status --json`."""

from orch_runtime.status_types import CoordinatorRow, FailureJson, NewestCheckpoint, ProblemRow, WorkerRow
