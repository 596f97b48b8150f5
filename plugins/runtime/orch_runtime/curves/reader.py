"""A reader that merges the values logged by all of a job's hosts and runs into NumPy arrays."""

import math
import re
from array import array
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.curves.file_format import (
    EVALUATION,
    FOLDER,
    GRADIENT_NORM,
    MERGED,
    OPEN,
    RESUME,
    STEP,
    Block,
    read_file,
    run_id,
)

_CHECKPOINT = re.compile(r"-step-(\d+)-(\d+)")  # in a checkpoint's name: its step and its view


@dataclass(frozen=True, slots=True)
class Curve:
    """The history of one logged value, such as the loss, as three arrays of equal length.

    Index a curve with a slice, an index array or a mask to select points, as in ``curve[curve.step >= 100]``.

    Attributes:
        step: The step of each point, in ascending order. Each step occurs at most once.
        time: The Unix time of each point, in seconds.
        value: The logged value at each point.
    """

    step: NDArray[np.int64]
    time: NDArray[np.float64]
    value: NDArray[np.float64]

    def __getitem__(self, rows: slice | NDArray[np.intp] | NDArray[np.bool_]) -> Curve:
        return Curve(self.step[rows], self.time[rows], self.value[rows])


@dataclass(frozen=True, slots=True)
class Resume:
    """A point at which a job has continued from a checkpoint.

    Attributes:
        step: The step of the checkpoint.
        time: The Unix time of the resume, in seconds.
        checkpoint: The name of the checkpoint.
    """

    step: int
    time: float
    checkpoint: str


@dataclass(frozen=True, slots=True)
class Curves:
    """All values that a job has logged, and the points at which the job was resumed.

    Attributes:
        steps: The curves of the values logged in training steps, by name. Steps are counted from 0.
        evaluations: The curves of evaluation results, by name. A point's step is the number of training steps that were
            completed before the evaluation.
        resumes: The points at which the job has continued from a checkpoint, oldest first.
    """

    steps: Mapping[str, Curve] = field(default_factory=dict)
    evaluations: Mapping[str, Curve] = field(default_factory=dict)
    resumes: tuple[Resume, ...] = ()


def read(folders: Sequence[Path], started_at: float, *, asked: Sequence[str] = (), with_norms: bool = False) -> Curves:
    """Read the values that a job has logged, including the values from before the job was resumed.

    To read a job by its name, use :func:`orch_jobs.curves` instead.

    Args:
        folders: The job's folders. A job on several hosts may have one folder for each host.
        started_at: The field ``started_at`` of the job's ``job.json``, which identifies one run (start) of the job.
        asked: The checkpoints from which the run was asked to resume, oldest first. This list is used only if the run
            has not recorded which checkpoint it restored.
        with_norms: Whether to include the gradient norms that `orch replay` uses to verify steps.

    Returns:
        The history of each logged value. If the run resumed from a checkpoint, the history includes the values that
        earlier runs logged up to that checkpoint.

    Raises:
        ConfigurationError: A file cannot be read, or has a newer format than this release supports.
    """
    run = run_id(started_at)
    origin = ""
    runs: dict[str, tuple[Curves, int]] = {}  # the newest first, each with the step at which it left its predecessor
    try:
        while run and run not in runs:
            run_curves = _read_run([folder / FOLDER / run for folder in folders], origin)
            began = min((int(curve.step[0]) for curve in run_curves.steps.values()), default=math.inf)
            # Workers may have read different checkpoints. The newest counts, unless the run has gone back before it.
            restored = {
                resume.checkpoint: resume.step for resume in sorted(run_curves.resumes, key=lambda resume: resume.step)
            }
            offered = {name: step for name, step in restored.items() if not name.startswith(run)}
            offered = offered or {name: int(at[1]) for name in asked if (at := _CHECKPOINT.search(name))}
            origin = next((name for name in reversed([*offered]) if offered[name] <= began), "")
            resumes = tuple(
                resume
                for resume in run_curves.resumes
                if resume.checkpoint == origin or resume.checkpoint.startswith(run)
            )
            runs[run] = replace(run_curves, resumes=resumes), offered.get(origin, 0)
            run = origin.partition("-")[0]
            asked = ()
    except OSError as error:
        raise ConfigurationError(f"the curves in {folders[0]} cannot be read: {error}") from error
    merged = Curves()
    for run_curves, first in reversed(runs.values()):
        merged = Curves(
            _joined(_before(merged.steps, first), run_curves.steps),
            _joined(run_curves.evaluations, _before(merged.evaluations, first + 1)),
            (*merged.resumes, *run_curves.resumes),
        )
    return replace(
        merged, steps={name: curve for name, curve in merged.steps.items() if with_norms or name != GRADIENT_NORM}
    )


def _blocks(run: Path) -> Iterator[Block]:
    for pattern in (OPEN, MERGED):  # in this order, so that rows which are merged meanwhile are not missed
        for file in sorted(run.glob(pattern)):
            yield from read_file(file)


def _read_run(folders: Sequence[Path], continued: str) -> Curves:
    """Read the metrics that were logged in one run (start) of a job, from the folders of all its hosts.

    `continued` is the checkpoint from which the next run resumed, or "" if there is no next run.
    """
    columns: defaultdict[tuple[str, str], _Columns] = defaultdict(_Columns)
    resumes: dict[str, Resume] = {}
    firsts: dict[int, tuple[int, float]] = {}  # the first recorded step of each view, and its time
    for block in chain.from_iterable(map(_blocks, folders)):
        if block.kind == STEP:
            first = block.step[0], block.time[0]
            firsts[block.view] = min(first, firsts.get(block.view, first))
        if block.kind == RESUME:
            new = Resume(block.step[-1], block.time[-1], block.checkpoint)
            resumes[new.checkpoint] = max(new, resumes.get(new.checkpoint, new), key=lambda resume: resume.time)
        for name in block.values:
            columns[block.kind, name].add(block, name)
    rollbacks = [resume for resume in resumes.values() if resume.checkpoint.startswith(folders[0].name)]
    abandoned = _abandoned_views(firsts, rollbacks, continued)
    began = {view: step for view, (step, _) in firsts.items() if view not in abandoned}
    curves = {
        key: records.curve(began, abandoned, earliest=key[0] == EVALUATION) for key, records in sorted(columns.items())
    }
    steps, evaluations = (
        {name: curve for (kind, name), curve in curves.items() if kind == wanted and len(curve.step)}
        for wanted in (STEP, EVALUATION)
    )
    return Curves(steps, evaluations, tuple(sorted(resumes.values(), key=lambda resume: resume.time)))


def _abandoned_views(firsts: Mapping[int, tuple[int, float]], resumes: Sequence[Resume], continued: str) -> list[int]:
    """Return the numbers of the views whose training steps did not contribute to the job's final weights.

    For example, the checkpoint of step 200 is briefly unreadable, so a view continues from step 100. If the job later
    resumes from step 200 after all, that view's work is discarded. A user's choice of checkpoint can do the same.

    The arguments describe one start of the job. `firsts` maps each view to its first step and that step's time.
    `resumes` lists the rollbacks to checkpoints written since that start. `continued` names the checkpoint from which
    the next start resumed, or is "".
    """
    views = sorted(firsts)
    abandoned = list[int]()
    while views:
        if parsed := _CHECKPOINT.search(continued):
            step = int(parsed[1])
            written_in = int(parsed[2])
            # A member may record the last step before a checkpoint in the next view, without having gone back.
            back = [view for view in views if view > written_in and firsts[view][0] < step - 1]
            while back and views and views[-1] >= back[0]:
                abandoned.append(views.pop())
        if len(views) < 2:
            break
        (step, until) = firsts[views.pop()]
        since = firsts[views[-1]][1]
        restored = [resume for resume in resumes if resume.step <= step and since < resume.time <= until]
        continued = max(restored, key=lambda resume: resume.step).checkpoint if restored else continued
    return abandoned


class _Columns:
    """All recorded points of one metric, such as the loss, before they are sorted and duplicates are removed."""

    def __init__(self) -> None:
        self._view = array("q")
        self._step = array("q")
        self._time = array("d")
        self._value = array("d")
        self._leads = array("b")

    def add(self, block: Block, name: str) -> None:
        self._view.extend(array("q", [block.view]) * len(block.step))
        self._leads.extend(array("b", [block.leads]) * len(block.step))
        self._step.fromlist(block.step)
        self._time.fromlist(block.time)
        self._value.fromlist(block.values[name])

    def curve(self, began: Mapping[int, int], abandoned: Sequence[int], *, earliest: bool) -> Curve:
        """Return the metric's history with one point per step.

        Points whose step was undone by a rollback are dropped. So are the points of the views listed in `abandoned`,
        whose work the job has discarded.

        A step may have been logged several times. By default, the value from the latest view is used, preferably that
        of its first worker. If `earliest` is true, the value that was logged first is used instead.
        """
        points = Curve(*map(np.asarray, (self._step, self._time, self._value)))
        view = np.asarray(self._view)
        views = sorted(began)
        limits = np.minimum.accumulate([math.inf, *(began[number] for number in reversed(views))])[::-1]
        is_kept = points.step <= limits[np.searchsorted(views, view, side="right")]
        is_kept &= ~np.isin(view, abandoned)
        points = points[is_kept]
        view = view[is_kept]
        leads = np.asarray(self._leads)[is_kept]
        if (np.diff(points.step) > 0).all():
            return points
        rank = (-points.time, -view) if earliest else (points.time, leads, view)
        return _last_of_each_step(points[np.lexsort((*rank, points.step))])


def _before(curves: Mapping[str, Curve], until: int) -> dict[str, Curve]:
    return {name: curve[curve.step < until] for name, curve in curves.items() if curve.step[0] < until}


def _joined(others: Mapping[str, Curve], preferred: Mapping[str, Curve]) -> dict[str, Curve]:
    """Merge two sets of metric curves by name. If both have a value for a step, use the value from `preferred`."""
    joined = dict(others)
    for name, curve in preferred.items():
        if (head := joined.get(name)) is not None:
            both = Curve(np.r_[head.step, curve.step], np.r_[head.time, curve.time], np.r_[head.value, curve.value])
            curve = _last_of_each_step(both[np.argsort(both.step, kind="stable")])
        joined[name] = curve
    return joined


def _last_of_each_step(curve: Curve) -> Curve:
    return curve[np.append(curve.step[1:] != curve.step[:-1], True)]
