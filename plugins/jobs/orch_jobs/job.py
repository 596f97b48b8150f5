"""The description of one job, read from its folders: its state, results, failures and curves."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import numpy as np

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobStatus
from orch_core.contracts.summary import HistoryCounts
from orch_core.curves import reader
from orch_core.curves.reader import Curve, Curves
from orch_jobs import settings
from orch_jobs.curve_table import EVALUATED, Table, columns
from orch_runtime.api.jobs import (
    History,
    HistoryReader,
    incident_title,
    is_living,
    is_unfinished,
    job_of,
    read_description,
    read_outcome,
    read_summary,
)

if TYPE_CHECKING:
    import pandas as pd

RUNNING = "running"
DETACHED = "detached"
UNREADABLE = "unreadable"
LOWER_IS_BETTER: Final = frozenset({"loss", "error", "err", "perplexity", "ppl", "mse", "rmse", "mae", "nll", "wer"})
HIGHER_IS_BETTER: Final = frozenset({"accuracy", "acc", "f1", "auc", "auroc", "bleu", "iou", "reward", "psnr"})
BAD_STEPS_MARKED = 200  # of each kind, in one run

MarkKind = Literal["failure", "resume", "spike", "non-finite", "skipped"]
GUARD_MARKS: dict[EventKind, MarkKind] = {
    EventKind.SPIKE: "spike",
    EventKind.NON_FINITE: "non-finite",
    EventKind.SKIPPED: "skipped",
}


@dataclass(frozen=True, slots=True)
class Metric:
    """The statistics of one logged value, such as the loss. A field is None if it is unknown or not finite.

    Attributes:
        last: The most recent value.
        best: The best value. It is known only if `--keep-best`, or a name such as "loss" or "accuracy", shows whether
            lower or higher values are better.
        best_step: The step of the best value.
        min: The lowest finite value.
        max: The highest finite value.
    """

    last: float | None
    best: float | None = None
    best_step: int | None = None
    min: float | None = None
    max: float | None = None


@dataclass(frozen=True, slots=True)
class Mark:
    """An event to mark on a job's charts: a failure, a resume, or a step that the guard has reported.

    Attributes:
        kind: The kind of event.
        step: The step at which the event happened, or 0 if the step is unknown.
        time: The Unix time of the event, in seconds.
        text: A description of the event for the user.
    """

    kind: MarkKind
    step: int
    time: float
    text: str


@dataclass(frozen=True, slots=True)
class Job:
    """A snapshot of a job's state, settings and results. For a resumed job, the snapshot covers the earlier runs too.

    Attributes:
        name: The job's name.
        folder: The job's folder.
        state: One of "running", "detached" (submitted to other hosts), "finished", "stopped", "interrupted", "failed",
            "killed", "left" (only this host has left the job) and "unreadable".
        steps: The number of completed training steps.
        started_at: The Unix time of the job's first start, in seconds.
        duration_s: The number of seconds for which the job has run, without the time between a stop and a resume.
        metrics: The statistics of each logged value, by its column name in :meth:`curves`.
        marks: The job's failures, resumes and suspicious steps, oldest first.
        settings: The script's arguments and orch's options, by name.
        error: Why the job has failed or cannot be read, or "".
        parts: The folders of the job's other hosts, as far as they are visible from this host.
        counts: The total numbers of runs, incidents, failures and checkpoints in the job's history.
    """

    name: str
    folder: Path
    state: str
    steps: int = 0
    started_at: float = 0.0
    duration_s: float = 0.0
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    marks: tuple[Mark, ...] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    error: str = ""
    parts: tuple[Path, ...] = ()
    counts: HistoryCounts = field(default_factory=HistoryCounts)

    @property
    def failures(self) -> int:
        """The number of workers that were lost, plus the runs that were killed as a whole or failed otherwise."""
        return sum(mark.kind == "failure" for mark in self.marks)

    def curves(self) -> pd.DataFrame:
        """Read the job's curves as they are now. See :func:`orch_jobs.curves`."""
        return Table.of(self.arrays()).frame()

    def arrays(self) -> dict[str, Curve]:
        """Return each column of :meth:`curves` as NumPy arrays, with only the steps at which the value was logged.

        Raises:
            ConfigurationError: The job's files cannot be read.
        """
        return columns(read_curves(self.folder, self.parts))

    def json(self) -> dict[str, Any]:
        """Return the job's fields, without `parts` and with :attr:`failures`, as a dict that can be written as JSON."""
        fields = {name: value for name, value in asdict(self).items() if name != "parts"}
        return fields | {"folder": str(self.folder), "failures": self.failures}


def read(path: Path, parts: Sequence[Path] = ()) -> Job:
    """Describe the job in the folder `path`. If its files are damaged, the state is ``unreadable``."""
    try:
        return _read(path, tuple(parts))
    except (ConfigurationError, OSError, ValueError, LookupError, TypeError) as error:
        return Job(job_of(path), path, UNREADABLE, error=str(error))


def _read(path: Path, parts: tuple[Path, ...]) -> Job:
    described = read_description(path)
    summary = read_summary(path)
    recorded = read_curves(path, parts)
    end = read_outcome(path, summary)
    state = end.how
    if summary is None or summary.get("left"):
        state = RUNNING if any(map(is_living, (path, *parts))) else DETACHED if described.on else state
    files = HistoryReader(path)
    history = files.running() if state in (RUNNING, DETACHED) else files.ended(summary)
    steps = end.step or 0
    if summary is None:
        steps = max([steps, *(int(curve.step[-1]) + 1 for curve in recorded.steps.values())])
    marks = [*_marks(history)]
    marks += [Mark("resume", one.step, one.time, f"resumed from step {one.step}") for one in recorded.resumes]
    metrics = {name: _metric(name, curve, described.spec.keep_best) for name, curve in columns(recorded).items()}
    return Job(
        job_of(path),
        path,
        state,
        steps,
        history.runs[0].started_at,
        round(sum(max(0.0, run.until - run.started_at) for run in history.runs), 3),
        metrics or _final_values(summary or {}),
        tuple(sorted(marks, key=lambda mark: mark.time)),
        settings.of(described.spec),
        end.why if state == JobStatus.FAILED else "",
        parts,
        history.counts(),
    )


def read_curves(path: Path, parts: Sequence[Path] = ()) -> Curves:
    """Return the curves of the job in the folder `path`, completed from its other hosts. Raises ConfigurationError."""
    described = read_description(path)
    asked = described.spec.resume
    if parts and described.on and (is_living(path) or not is_unfinished(path)):
        sent = reader.read([path], described.started_at, asked=asked)
        summary = read_summary(path)
        gapless = {len(curve.step) for curve in sent.steps.values() if len(curve.step) == curve.step[-1] + 1}
        if gapless and (summary is None or summary.get("steps") in gapless):
            return sent  # complete, so the copy of each host need not be read
    return reader.read([path, *parts], described.started_at, asked=asked)


def _marks(history: History) -> Iterator[Mark]:
    """Yield a mark for each failure, and for the steps that the guard has reported."""
    names_hosts = history.names_hosts
    for run in history.runs:
        for one in run.failures:
            yield Mark("failure", one.step or 0, one.at, incident_title(one, names_hosts=names_hosts))
        for kind, mark in GUARD_MARKS.items():
            events = [event for event in run.events if event.kind == kind][-BAD_STEPS_MARKED:]
            yield from (Mark(mark, event.step or 0, event.at, event.text) for event in events)


def _metric(name: str, curve: Curve, keep_best: str) -> Metric:
    last = float(curve.value[-1]) if np.isfinite(curve.value[-1]) else None
    finite = curve[np.isfinite(curve.value)]
    if not len(finite.step):
        return Metric(last)
    lowest = int(finite.value.argmin())
    highest = int(finite.value.argmax())
    best = {"min": lowest, "max": highest}.get(_direction(name, keep_best))
    value, step = (None, None) if best is None else (float(finite.value[best]), int(finite.step[best]))
    return Metric(last, value, step, float(finite.value[lowest]), float(finite.value[highest]))


def _direction(name: str, keep_best: str) -> str:
    """Return "min" or "max", whichever is the best value of the column `name`, or "" if that is unknown."""
    direction, _, chosen = keep_best.partition(":")
    if chosen and name in (chosen, EVALUATED + chosen):
        return direction
    words = set(re.split(r"[^a-z0-9]+", name.lower()))
    lower = bool(words & LOWER_IS_BETTER)
    higher = bool(words & HIGHER_IS_BETTER)
    return "" if lower == higher else "min" if lower else "max"


def _final_values(summary: Mapping[str, Any]) -> dict[str, Metric]:
    """Return the last values in a summary, for a job of an earlier release, which has no curves."""
    evaluated = {EVALUATED + name: value for name, value in summary.get("evaluated", {}).items()}
    return {name: Metric(value) for name, value in (summary.get("final", {}) | evaluated).items()}
