"""The assembly of the status document that `orch status --json` prints.

The data comes from the job's coordinators, from its agents' reports and from the files in its folder.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from orch_core.contracts import codec
from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.cluster_state import Event
from orch_core.contracts.consensus import ConsensusStatus
from orch_core.contracts.errors import OrchError, Unreachable
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import CoordinatorId, Term
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import AgentState
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.previous_runs import EVENTS
from orch_runtime.agent.report import leaderless_report
from orch_runtime.checkpoints import manifests, runs
from orch_runtime.cli import job_client
from orch_runtime.coordinator.status_document import EVENTS_SHOWN, status_json
from orch_runtime.frontend.output import job_health, job_history, job_outcome
from orch_runtime.frontend.resume.find_checkpoints import locations, store_of
from orch_runtime.history import story
from orch_runtime.history.job import History
from orch_runtime.mode_traits import traits_of
from orch_runtime.status_types import NewestCheckpoint, StatusJson

ENDING_S = 0.3
STORY_LIMIT = 50  # the newest entries; `orch history` has all
HISTORY_LIMIT = 100  # likewise


class StatusReader:
    """A reader of the status and history of the job in the folder `path`.

    `inspect` is the function that queries the coordinators. It defaults to `client.inspect`.
    """

    def __init__(self, path: Path, inspect: job_client.Inspect | None = None) -> None:
        self._path = path
        self._inspect = inspect
        self._history = job_history.HistoryReader(path)
        self._may_collect = True

    def read(self) -> tuple[StatusJson, History]:
        """Return the job's present status, and the history that it summarizes. Raises ConfigurationError."""
        status = _reported(self._path, self._inspect).copy()
        if status.get("end"):
            history = self._history.ended(status.get("summary"))
            status["events"] = codec.to_json(history.runs[-1].events[-EVENTS_SHOWN:])
        else:
            status, history = self._running(status)
        status["silent_workers"] = sorted(job_health.silent_workers(history))
        status["progress"] = progress = job_health.progress(status, history)
        if progress["state"] in ("stalled", "unknown"):
            status["remaining_s"] = None
        if traits_of(status.get("mode", "")).script_saves:
            status["checkpoint"] = status.get("checkpoint") or _last_reported_checkpoint(history)
        status["problems"] = codec.to_json([*job_health.problems(status, history)])
        status["story"] = codec.to_json([*story.entries(history)][-STORY_LIMIT:])
        status["history"] = history.json(HISTORY_LIMIT)
        return status, history

    def _running(self, status: StatusJson) -> tuple[StatusJson, History]:
        history = self._history.running(codec.from_json(list[Event], status.pop("recent_events", [])))
        submit_folder = folder.submitting_folder(self._path)
        if history.runs[-1].missing_events and self._may_collect:
            self._may_collect = False
            with suppress(OrchError):
                job_client.collect(submit_folder)
            history = self._history.running()
        if status["stale"]:
            folders = {
                submit_folder,
                self._path,
                *job_history.other_folders(submit_folder, folder.read_description(submit_folder)),
            }
            reports = [report for path in folders for report in leaderless_report.read(path)]
            status = job_health.without_leader(status, reports, history, time.time())
            status["checkpoint"] = status.get("checkpoint") or _last_reported_checkpoint(history)
        *earlier, run = history.runs
        idle_s = times["idle_s"] if (times := status.get("progress")) else None
        stepped_at = None if idle_s is None else run.until - idle_s
        is_unknown = stepped_at is None and status["status"] == "running"
        unknown_s = (status.get("age_s") or 0.0) if is_unknown else 0.0
        return status, History(
            [*earlier, replace(run, last_step=status["step"], stepped_at=stepped_at, unknown_s=unknown_s)]
        )


def read(path: Path) -> StatusJson:
    """Return the present status of the job in the folder `path`. Raises ConfigurationError."""
    return StatusReader(path).read()[0]


def _reported(path: Path, inspect: job_client.Inspect | None) -> StatusJson:
    """Ask a job's coordinators for its status.

    If none responds, for example because the job has ended or is starting, build the status from the job's files.
    """
    described = folder.read_description(path)
    if folder.may_run(path):
        try:
            return job_client.inspect(path, inspect)
        except job_client.OnlyAgents as error:
            return _without_coordinators(path, described, [*error.agents.values()])
        except job_client.OnOtherHost as error:
            return {**_offline_status(path, described, "running"), "message": str(error), "runs_on": error.host.name}
        except Unreachable:
            time.sleep(ENDING_S)  # when a job ends, its coordinators exit before its agent
    if (submit_folder := folder.submitting_folder(path)) != path and not (
        folder.is_living(submit_folder) and folder.is_living(path)
    ):
        return _reported(submit_folder, None)
    summary = job_outcome.read_summary(path)
    if summary is None and folder.is_living(path):
        return _offline_status(path, described, "running" if (path / EVENTS).exists() else "starting")
    if summary is None and job_client.may_run_unseen(path):
        message = "neither the job's coordinators nor all of its hosts answer: check this host's network"
        return {**_offline_status(path, described, "running"), "message": message}
    ended = job_outcome.read(path)
    status = _offline_status(path, described, str((summary or {}).get("status", "failed")))
    if not scheme_of(described.spec.checkpoint):
        newest = _local_checkpoint(path)
    else:  # finding the checkpoint's age would need a request to the store, which could block on the network
        saved = ended.checkpoint
        newest = None if saved is None else {"name": saved.name, "step": saved.step, "age_s": None}
    status.update({"checkpoint": newest, "end": ended.json(), "step": ended.step or 0})
    return {**status, "message": ended.why} if summary is None else _with_summary(status, summary)


def _with_summary(status: StatusJson, summary: Mapping[str, Any]) -> StatusJson:
    """Return a copy of a job's `status` with the values from `summary`, the report that the job wrote when it ended.

    A report from an older release of orch may lack some fields. Those fields get empty values.
    """
    view = (summary.get("views") or [None])[-1]
    return {
        **status,
        "epoch": summary.get("epochs", 0),
        "restarts": summary.get("restarts"),
        "leader_changes": summary.get("leader_changes"),
        "lost_steps": summary.get("lost_steps"),
        "steps_per_s": summary.get("steps_per_s"),
        "failure": summary.get("failure"),
        "views": view["number"] if view else 0,
        "view": view,
        "means": summary.get("final") or {},
        "evaluated": summary.get("evaluated") or {},
        "evaluated_at": summary.get("evaluated_at"),
        "insights": summary.get("insights") or [],
        "warnings": summary.get("warnings") or [],
        "summary": summary,
    }


def _without_coordinators(path: Path, described: JobFile, agents: Sequence[AgentState]) -> StatusJson:
    """Build a job's status when only its launcher, such as Slurm, has information about it.

    This happens, for example, while the job's agents are waiting in the scheduler's queue.
    """
    queued = agents.count(AgentState.PENDING)
    status = _offline_status(path, described, "waiting" if queued == len(agents) else "running")
    message = f"no coordinator answers; {len(agents) - queued} of the job's agents run, and {queued} wait for a host"
    return {**status, "message": message}


def _offline_status(path: Path, described: JobFile, status: str) -> StatusJson:
    """Build a job's status from local files, for use when no coordinator responds.

    The result has all the usual fields. Values that only a coordinator could supply are None.
    """
    nobody = ConsensusStatus(CoordinatorId(""), "follower", Term(0), leader=None, quorum=False)
    has_saved = described.spec.cluster is not None and status in ("running", "waiting")
    saved = saved_states.newest(path, described, saved_states.RECENT) if has_saved else None
    fields = status_json(described, 0, nobody, saved, None, time.time())
    if status != "starting":
        fields.update({"restarts": None, "leader_changes": None, "lost_steps": None, "views": None, "wanted": None})
    if saved is None:
        fields["age_s"] = None
    for row in fields["coordinators"]:
        row["role"] = "unreachable"
    return {**fields, "by": None, "status": status}


def _last_reported_checkpoint(history: History) -> NewestCheckpoint | None:
    for event in [*history.events(EventKind.CHECKPOINT)][-1:]:
        name = event.checkpoint or ""
        return {"name": name, "step": manifests.step_of(name), "age_s": max(0.0, time.time() - event.at)}
    return None


def _local_checkpoint(path: Path) -> NewestCheckpoint | None:
    """Return the name, step and age of an ended job's newest good checkpoint in a local folder, or None."""
    try:
        stores = [store_of(path, spec) for spec in locations(path) if not scheme_of(spec.checkpoint)]
        run = next(filter(None, (runs.read(store).meant for store in stores)))
    except OrchError, OSError, StopIteration:
        return None  # the plugin is not installed, or there is no complete checkpoint
    age_s = max(0.0, time.time() - run.manifest["written_at"])
    return {"name": run.latest, "step": manifests.step_of(run.latest), "age_s": age_s}
