"""The reader of a job's history (:mod:`orch_runtime.history`) from the folders of its runs and hosts."""

import glob
import logging
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Event
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobFile, JobSpec, JobStatus
from orch_core.contracts.summary import Summary
from orch_runtime.agent import folder
from orch_runtime.agent.previous_runs import DESCRIPTION, EVENTS, PREVIOUS, REMOTE_EVENTS, run_folders
from orch_runtime.agent.report import leaderless_report
from orch_runtime.checkpoints import manifests
from orch_runtime.frontend.output import job_outcome
from orch_runtime.history.event_files import MergedEvents
from orch_runtime.history.job import History
from orch_runtime.history.run import Run
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.checkpoint.names import run_id

FOLDERS_READ = 16  # of other hosts on a shared file system, which all have a copy of the leader's events

logger = logging.getLogger(__name__)


class HistoryReader:
    """An incremental reader of the history of the job in the folder `path`. Its methods raise ConfigurationError."""

    def __init__(self, path: Path) -> None:
        self._path = folder.submitting_folder(path)
        self._events: defaultdict[float, MergedEvents] = defaultdict(MergedEvents)  # by the start of their run
        self._earlier: dict[float, list[Run]] = {}

    def running(self, recent: Iterable[Event] = ()) -> History:
        """Read and return the event history of a job that is still running.

        `recent` holds events received directly from a coordinator. They are merged with those in the job's log files.
        """
        job = folder.read_description(self._path)
        events = self._read(self._path, job)
        events.add(recent)
        return self._with_earlier_runs(Run(job.spec, job.started_at, time.time(), events.in_order()))

    def ended(self, summary: Mapping[str, Any] | None = None) -> History:
        """Return the history of a job that has ended. Its summary is read from the folder unless it is given."""
        return self._with_earlier_runs(self._ended_run(self._path, summary))

    def _with_earlier_runs(self, run: Run) -> History:
        if run.started_at not in self._earlier:
            self._earlier = {
                run.started_at: [self._ended_run(run_folder) for run_folder in reversed(continued(self._path))]
            }
        return History([*self._earlier[run.started_at], run])

    def _ended_run(self, path: Path, summary: Mapping[str, Any] | None = None) -> Run:
        job = folder.read_description(path)
        summary = summary or job_outcome.read_summary(path)
        end = job_outcome.outcome(path, summary)
        merged = self._read(path, job)
        until = job.started_at + summary["wall_s"] if summary and "wall_s" in summary else end.at
        events = merged.in_order()
        events += _unreported_checkpoints(self._path, job, events, until)
        step = next((e.step for e in reversed(events) if e.step is not None), None) if end.step is None else end.step
        return Run(job.spec, job.started_at, until, events, end.how, end.why, step, _stepped_at(path, events))

    def _read(self, path: Path, job: JobFile) -> MergedEvents:
        events = self._events[job.started_at]
        for run_folder in (path, *other_folders(self._path, job)):
            events.read(run_folder / EVENTS)
            events.read(run_folder / REMOTE_EVENTS)
        return events


def read(path: Path) -> History:
    """Return the history of the job in the folder `path`, from files only. Raises ConfigurationError."""
    may_run = job_outcome.read_summary(path) is None and folder.may_run(path)
    return HistoryReader(path).running() if may_run else HistoryReader(path).ended()


def with_counts(summary: Summary, path: Path) -> Summary:
    """Return a job's `summary` with totals from its history, such as the numbers of lost workers and repeated steps.

    If the job's folder `path` cannot be read, the summary is returned unchanged.
    """
    try:
        return replace(summary, history=HistoryReader(path).ended(codec.to_json(summary)).counts())
    except Exception:  # whatever the folder contains, the summary must be written
        logger.exception("event=history-unreadable")
        return summary


def continued(path: Path) -> list[Path]:
    """Return the folders of the earlier runs that belong to the same training as the job in `path`, newest first.

    Each start or resume of a job is one run. The parent of a resumed run is the run whose checkpoint it loaded. If that
    is unknown, the run just before it is assumed. Runs belong to the same training if their parents lead back to the
    same first run. This includes runs whose progress was discarded by a rollback. Raises ConfigurationError.
    """
    current = folder.read_description(path)
    if not (current.spec.resume or current.spec.auto_resume or traits_of(current.spec.mode).script_saves):
        return []
    runs: dict[str, tuple[Path, JobSpec]] = {}  # by id, as a host may have joined the same run several times
    for run_folder in run_folders(path)[:-1]:
        with suppress(ConfigurationError):  # it is damaged or deleted
            job = folder.read_description(run_folder)
            runs[run_id(job.started_at)] = run_folder, job.spec
    runs[last := run_id(current.started_at)] = path, current.spec
    first_of = {run: run for run in runs}
    for earlier, run in pairwise(runs):
        spec = runs[run][1]
        if spec.resume and (writer := manifests.run_of(spec.resume[-1])) in runs:
            first_of[run] = first_of[writer]
        elif spec.resume or spec.auto_resume or _is_restart(spec, *runs[earlier]):
            first_of[run] = first_of[earlier]
    return [runs[run][0] for run in reversed(runs) if run != last and first_of[run] == first_of[last]]


def _is_restart(spec: JobSpec, path: Path, earlier: JobSpec) -> bool:
    """Return whether a new run continues the unfinished run in the folder `path`, even without `--resume`.

    A script that loads its own checkpoints, as under `orch torchrun`, does so when it is started again with the same
    arguments. `spec` has the new run's settings, and `earlier` has the old run's.
    """
    is_same = (spec.mode, spec.script, spec.args) == (earlier.mode, earlier.script, earlier.args)
    if not (is_same and traits_of(spec.mode).script_saves):
        return False
    try:
        return (job_outcome.read_summary(path) or {}).get("status") != JobStatus.FINISHED
    except ConfigurationError:
        return False  # it is damaged


def other_folders(path: Path, job: JobFile) -> list[Path]:
    """Return the folders next to `path` in which the agents of a multi-host job have logged its events.

    Each agent has its own folder, which is visible here if the hosts share a file system. If there are many folders,
    only those with the oldest and the newest logs are returned. For a job started with `--on` the list is empty,
    because the host that submitted the job already receives all agents' events.
    """
    found = []
    is_launched = job.spec.cluster is not None and bool(job.spec.cluster.backend)
    for part in () if is_launched or "@" not in path.name else path.parent.glob(f"{glob.escape(job.job)}@*"):
        for run in (part, *part.glob(f"{PREVIOUS}*")):
            with suppress(OSError, MalformedMessage):
                if codec.decode(JobFile, (run / DESCRIPTION).read_bytes()).started_at == job.started_at:
                    found.append(((run / EVENTS).stat().st_mtime, run))
    runs = [run for _, run in sorted(found)]
    half = FOLDERS_READ // 2
    return [*runs[:half], *runs[half:][-half:]]


def _unreported_checkpoints(path: Path, job: JobFile, events: Iterable[Event], until: float) -> list[Event]:
    """Create events for the checkpoints that exist in the job's folder but are missing from the event log.

    Workers may have written them while the job had no leader to record them.
    """
    run = run_id(job.started_at)
    known = {event.checkpoint for event in events}
    names = {file.parent.name for file in path.glob(f"{folder.CHECKPOINTS}/{run}*/{manifests.MANIFEST}")}
    return [
        Event(until, EventKind.CHECKPOINT, f"checkpoint {name} is complete", checkpoint=name)
        for name in sorted(names - known)
    ]


def _stepped_at(path: Path, events: Iterable[Event]) -> float | None:
    """Estimate the Unix time of an ended run's last training step from the files that its agents and workers left."""
    led_at = max((event.at for event in events if event.number is not None), default=0.0)
    times = [report.stepped_at for report in leaderless_report.read(path) if report.at > led_at]
    with suppress(OSError):
        times = times or [note.stat().st_mtime for note in path.glob("notes/*") if note.suffix != ".view"]
    return max(filter(None, times), default=None)
