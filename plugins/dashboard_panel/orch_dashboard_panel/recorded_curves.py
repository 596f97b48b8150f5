"""Access to the training curves (the loss and other logged values per step) that a job saved in its folder.

The dashboard uses the curves to fill gaps in its charts and to export per-step values.
"""

import glob
import logging
import math
from collections.abc import Iterator, Mapping
from datetime import datetime

import numpy as np

from orch_core.contracts.errors import ConfigurationError
from orch_core.curves.reader import Curve, Curves
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.metric_names import Kind, Labels, Metric
from orch_dashboard_panel.series_buffers import RAW, TIERS, WINDOWS, Floats, windows_of
from orch_dashboard_panel.store import Logged, Series, Store
from orch_jobs.curve_table import Table
from orch_jobs.job import read_curves

MIN_SPACING_S = 0.25  # between two raw points that enter the store
GAP_S = 4.0  # agents export every 3 s
EXPORTED_S = 1.0  # a point of telemetry this soon after a step has that step's value, or a newer one
NAMES_LIMIT = 1000  # telemetry carries only the first 64

logger = logging.getLogger(__name__)


def read(job: Job) -> Curves:
    """Read the loss and other logged values from the job's folder, with blocking I/O. Return no curves on error."""
    parts = [path for path in job.folder.parent.glob(f"{glob.escape(job.name)}@*") if path != job.folder]
    try:
        return read_curves(job.folder, parts)
    except ConfigurationError as error:
        logger.warning("event=curves-not-read error=%r", str(error))
        return Curves()


def logged(curves: Mapping[str, Curve], start_s: float, end_s: float) -> Iterator[Logged]:
    """Yield the values in `curves`, such as the loss, for each training step that ended between `start_s` and `end_s`.

    Infinities become NaN.
    """
    for rows in Table.of(curves).rows():
        for step, time, values in rows:
            if start_s <= (at_s := datetime.fromisoformat(time).timestamp()) <= end_s:
                yield Logged(step, at_s, {name: x if math.isfinite(x) else math.nan for name, x in values.items()})


def fill_gaps(store: Store, curves: Curves, now_s: float, until_s: float = math.inf, job: Labels = ()) -> bool:
    """Fill gaps in the training metrics of `store` from `curves`, the values that the job saved in its folder.

    Only values from before `until_s` are used. A new series gets the labels `job`. Return whether any were added.
    """
    others = {name: curve for name, curve in curves.steps.items() if name != "loss"}
    wanted: list[tuple[str, Labels, Curve]] = [
        (metric, (("orch_name", name),), curve)
        for metric, named in (("orch.train.logged", others), ("orch.train.evaluated", curves.evaluations))
        for name, curve in [*named.items()][:NAMES_LIMIT]
    ]
    if "loss" in curves.steps:
        wanted.append(("orch.train.loss", (), curves.steps["loss"]))
    added = [_fill(store, name, job + labels, curve[curve.time < until_s], now_s) for name, labels, curve in wanted]
    return any(added)


def _fill(store: Store, metric: str, labels: Labels, curve: Curve, now_s: float) -> int:
    """Insert the saved values in `curve` wherever `store` has a gap in `metric`, and return how many were inserted."""
    if not len(curve.time):
        return 0
    with store.lock:
        series = store.series_of(Metric(metric, Kind.GAUGE, "1"), "", labels)
    if series is None:
        return 0
    known = np.concatenate([[-np.inf], store.points(series, -np.inf, np.inf)[0], [np.inf]])
    points, width_s = _sample(curve, now_s)
    after = known.searchsorted(points[0])
    is_missing = (np.diff(known)[after - 1] > GAP_S + width_s) & (known[after] - points[0] > EXPORTED_S + width_s)
    if is_missing.any():
        with store.lock:
            _insert(series, points[:, is_missing], now_s)
    return int(is_missing.sum())


def _sample(curve: Curve, now_s: float) -> tuple[Floats, Floats]:
    """Downsample a training curve to the resolution at which the dashboard keeps metrics, which is coarser with age.

    Return an array of the remaining times and values, and an array with the resolution of each value in seconds.
    """
    curve = curve[curve.time >= now_s - TIERS[-1].retention_s]
    curve = curve[curve.time.argsort(kind="stable")]
    width_s = np.select(
        [curve.time >= now_s - t.retention_s for t in TIERS], [t.width_s or MIN_SPACING_S for t in TIERS]
    )
    is_last = np.diff(curve.time // width_s, append=np.inf) != 0
    return np.array((curve.time[is_last], curve.value[is_last])), width_s[is_last]


def _insert(series: Series, points: Floats, now_s: float) -> None:
    """Insert past metric samples into both the raw and the downsampled data of `series`.

    `points` has two rows: times and values. The caller must hold the store's lock.
    """
    series.ring.restore(RAW, points)
    for tier in WINDOWS:
        old = points[:, points[0] < max(series.sealed.get(tier, -np.inf), now_s - RAW.retention_s)]
        if old.size:
            series.ring.restore(tier, windows_of(old, tier.width_s))
    series.ring.expire(now_s)  # an expired point would hide the coarser ones after it
