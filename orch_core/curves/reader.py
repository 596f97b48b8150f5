"""Reading of a job's curves as arrays, across its hosts, its deaths and the runs that it has resumed."""

from array import array
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from orch_core.contracts.errors import ConfigurationError
from orch_core.curves.file_format import EVALUATION, FOLDER, MERGED, OPEN, RESUME, STEP, Block, read_file, run_id


@dataclass(frozen=True, slots=True)
class Curve:
    """The recorded points of one name, in the order of their steps. Each step occurs at most once."""

    step: NDArray[np.int64]
    time: NDArray[np.float64]  # Unix time, seconds
    value: NDArray[np.float64]

    def __getitem__(self, rows: "slice | NDArray[np.intp] | NDArray[np.bool_]") -> "Curve":
        return Curve(self.step[rows], self.time[rows], self.value[rows])


@dataclass(frozen=True, slots=True)
class Resume:
    """A point at which a job has continued from a checkpoint."""

    step: int
    time: float  # Unix time, seconds
    checkpoint: str


@dataclass(frozen=True, slots=True)
class Curves:
    """Everything that a job has recorded."""

    steps: Mapping[str, Curve] = field(default_factory=dict)  # by name; `step` counts from 0
    evaluations: Mapping[str, Curve] = field(default_factory=dict)  # `step` is the number of steps before each
    resumes: tuple[Resume, ...] = ()  # oldest first


def read(folders: Sequence[Path], started_at: float, *, resumes: bool) -> Curves:
    """Return the curves of a run, preceded by those of the runs whose checkpoints have led to it.

    Args:
        folders: The job's folders. A job on several hosts may have one for each.
        started_at: The start of the run, as in ``job.json``.
        resumes: Whether the run was asked to resume. If so, and until it records anything, the last run stands in.

    Raises:
        ConfigurationError: A file cannot be read, or has a later version of the format.
    """
    run = run_id(started_at)
    runs: list[tuple[Curves, int]] = []  # the newest first, each with the step at which it left its predecessor
    try:
        recorded = {file.parent.name for folder in folders for file in folder.glob(f"{FOLDER}/*/*.jsonl")}
        if resumes:
            run = max((one for one in recorded if one <= run), default=run)
        while run in recorded:
            recorded.remove(run)
            own = _of_run([folder / FOLDER / run for folder in folders])
            origin = next((one for one in reversed(own.resumes) if not one.checkpoint.startswith(run)), None)
            runs.append((own, 0 if origin is None else origin.step))
            run = "" if origin is None else origin.checkpoint.partition("-")[0]
    except OSError as error:
        raise ConfigurationError(f"the curves in {folders[0]} cannot be read: {error}") from error
    found = Curves()
    for own, first in reversed(runs):
        found = Curves(
            _continued(found.steps, first, own.steps),
            _continued(found.evaluations, first + 1, own.evaluations),
            (*found.resumes, *own.resumes),
        )
    return found


def _blocks(run: Path) -> Iterator[Block]:
    for pattern in (OPEN, MERGED):  # in this order, so that rows which are merged meanwhile are not missed
        for file in sorted(run.glob(pattern)):
            yield from read_file(file)


def _of_run(folders: Sequence[Path]) -> Curves:
    """Return the curves of one run, from its folders on all hosts."""
    columns: defaultdict[tuple[str, str], _Columns] = defaultdict(_Columns)
    resumes: dict[str, Resume] = {}
    for block in chain.from_iterable(map(_blocks, folders)):
        if block.kind == RESUME:
            new = Resume(block.step[-1], block.time[-1], block.checkpoint)
            resumes[new.checkpoint] = max(new, resumes.get(new.checkpoint, new), key=lambda one: one.time)
        for name in block.values:
            columns[block.kind, name].add(block, name)
    steps, evaluations = (
        {name: found.curve() for (kind, name), found in sorted(columns.items()) if kind == wanted}
        for wanted in (STEP, EVALUATION)
    )
    return Curves(steps, evaluations, tuple(sorted(resumes.values(), key=lambda one: one.time)))


class _Columns:
    """The rows of one name, in any order and with repetitions."""

    def __init__(self) -> None:
        self._view, self._step, self._time, self._value = array("q"), array("q"), array("d"), array("d")

    def add(self, block: Block, name: str) -> None:
        self._view.extend(array("q", [block.view]) * len(block.step))
        self._step.fromlist(block.step)
        self._time.fromlist(block.time)
        self._value.fromlist(block.values[name])

    def curve(self) -> Curve:
        found = Curve(np.asarray(self._step), np.asarray(self._time), np.asarray(self._value))
        if (np.diff(found.step) > 0).all():
            return found
        return _last_of_each_step(found[np.lexsort((found.time, np.asarray(self._view), found.step))])


def _continued(earlier: Mapping[str, Curve], until: int, later: Mapping[str, Curve]) -> dict[str, Curve]:
    """Join the points of `earlier` before the step `until` with all of `later`, which count where both have one."""
    found = {name: curve[curve.step < until] for name, curve in earlier.items() if curve.step[0] < until}
    for name, curve in later.items():
        if (head := found.get(name)) is not None:
            both = Curve(np.r_[head.step, curve.step], np.r_[head.time, curve.time], np.r_[head.value, curve.value])
            curve = _last_of_each_step(both[np.argsort(both.step, kind="stable")])
        found[name] = curve
    return found


def _last_of_each_step(curve: Curve) -> Curve:
    return curve[np.append(curve.step[1:] != curve.step[:-1], True)]
