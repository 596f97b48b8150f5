"""Charts of step timings with one row per worker: a heat map and the share of time in each phase."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from orch_dashboard_panel.pages.content.colors import STEP, Packed, heat, packed
from orch_dashboard_panel.pages.content.job_view import JobView, Missing, no_telemetry_reason, shared
from orch_dashboard_panel.pages.content.steps import NO_STEP, newest, slowest
from orch_dashboard_panel.pages.content.units import slot
from orch_dashboard_panel.series_buffers import Floats

TALL = 0.78  # of a row
HEAT_STEPS = 160
MAX_STEP_GAP = 4  # with fast steps, a worker reports only every second or fourth
HEAT_LEGEND: Final = [(f"{x}{' and more' * (x == 1.4)}", f"#{heat([x])[0]:08x}") for x in (0.9, 1.1, 1.25, 1.4)]


@dataclass(frozen=True, slots=True)
class Bars:
    """The data of a horizontal bar chart whose x axis runs from `start` to `end`.

    `rows` holds the row names. `row`, `left`, `right`, `color` and `label` each have one entry per bar.
    """

    rows: Sequence[str]
    start: float
    end: float
    row: NDArray[np.intp]
    left: Floats
    right: Floats
    color: Packed
    label: list[str]
    tall: Sequence[float] | float = TALL
    words: Mapping[int, str] = field(default_factory=dict)  # written on bars, by index
    legend: Sequence[tuple[str, str]] = ()
    note: str = ""
    is_time: bool = True

    @classmethod
    def of(cls, rows: Sequence[str], start: float, end: float, bars: Sequence[Any], **options: Any) -> Bars:
        """Build a chart from one or more bars, each given as (row name, left, right, color, label)."""
        names, left, right, colors, labels = zip(*bars, strict=True)
        row = np.array([*map({name: i for i, name in enumerate(rows)}.get, names)])
        return cls(rows, start, end, row, np.array(left), np.array(right), packed(colors), [*labels], **options)


@shared
def heatmap(job: JobView) -> Bars:
    steps = newest(job)
    shown = slice(-HEAT_STEPS - 1, None)
    numbers = steps.numbers[shown]
    own_s = steps.pass_s[shown]
    is_finished = steps.is_finished[shown] & np.isfinite(own_s)
    if not is_finished.any():
        raise Missing(no_telemetry_reason(job, "No finished step has been reported recently."))
    rows, note = slowest(job, (steps.workers[i] for i in np.flatnonzero(is_finished.any(0))))
    row = np.array([rows.index(slot(one)) if slot(one) in rows else -1 for one in steps.workers])
    usual_s = np.sort(own_s, axis=1)[np.arange(len(own_s)), (np.isfinite(own_s).sum(1) - 1) // 2]
    worker, index = np.nonzero((is_finished & (row >= 0)).T)
    step = numbers[index]
    seconds = own_s[index, worker]
    ratios = seconds / np.maximum(usual_s[index], 1e-9)
    apart = np.diff(step, append=0)
    widths = np.where((np.diff(worker, append=-1) == 0) & (apart <= MAX_STEP_GAP), apart, 1)
    labels = [
        f"{steps.workers[int(who)]}, step {number:.0f}: {1000 * own:,.1f} ms per shard, {ratio:.2f} times the median"
        for who, number, own, ratio in np.column_stack((worker, step, seconds, ratios)).tolist()
    ]
    bars = row[worker], step - 0.5, step + widths - 0.5, heat(ratios), labels
    return Bars(rows, step.min() - 0.5, step.max() + 0.5, *bars, legend=HEAT_LEGEND, note=note, is_time=False)


@shared
def worker_shares(job: JobView) -> Bars:
    steps = newest(job)
    bars = []
    rows, note = slowest(job, steps.workers)
    for row in rows:
        own = [slot(worker) == row for worker in steps.workers]
        left = 0.0
        spent = {name: seconds for name, part in steps.parts_s.items() if (seconds := part[-121:-1, own].sum())}
        for name, seconds in spent.items():
            share = 100 * seconds / sum(spent.values())
            bars.append((row, left, left := left + share, STEP[name], f"{row}: {share:.1f}% {name}"))
    if not bars:
        raise Missing(no_telemetry_reason(job, NO_STEP))
    return Bars.of(rows, 0, 100, bars, legend=[*STEP.items()], note=note, is_time=False)
