"""The curves that a job has recorded in its folder, as a source for the live pages and the export of steps."""

import glob
import logging
import math
from collections.abc import Iterator, Mapping
from datetime import datetime

import numpy as np

from orch_core.contracts.errors import ConfigurationError
from orch_core.curves.reader import Curve, Curves
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.metric_names import Labels
from orch_dashboard_panel.store import Logged, Store
from orch_jobs.curve_table import Table
from orch_jobs.job import read_curves

APART_S, POINTS_LIMIT = 0.25, 20_000  # of the points that enter the store at once

logger = logging.getLogger(__name__)


def read(job: Job) -> Curves:
    """Return the job's curves; none if they cannot be read. Blocks."""
    parts = [path for path in job.folder.parent.glob(f"{glob.escape(job.name)}@*") if path != job.folder]
    try:
        return read_curves(job.folder, parts)
    except ConfigurationError as error:
        logger.warning("event=curves-not-read error=%r", str(error))
        return Curves()


def logged(curves: Mapping[str, Curve], start_s: float, end_s: float) -> Iterator[Logged]:
    """Yield the values of each step that ended between `start_s` and `end_s`. Infinities become NaN."""
    for rows in Table.of(curves).rows():
        for step, time, values in rows:
            if start_s <= (at_s := datetime.fromisoformat(time).timestamp()) <= end_s:
                yield Logged(step, at_s, {name: x if math.isfinite(x) else math.nan for name, x in values.items()})


def add_new(job: Job, store: Store, until_s: float = math.inf) -> None:
    """Put the recorded loss and evaluations before `until_s` into `store`. Blocks."""
    curves = read(job)
    if (loss := curves.steps.get("loss")) is not None:
        _add(store, "orch.train.loss", (), loss[loss.time < until_s])
    for name, curve in curves.evaluations.items():
        _add(store, "orch.train.evaluated", (("orch_name", name),), curve[curve.time < until_s])


def _add(store: Store, metric: str, labels: Labels, curve: Curve) -> None:
    """Add a sample of the points of `curve` that are newer than the series' newest."""
    with store.lock:
        newest_s = max((one.ring.newest_s for one in store.named(metric) if one.labels == labels), default=0.0)
    new = curve[curve.time > newest_s]
    if len(new.time):
        apart_s = max(APART_S, float(np.ptp(new.time)) / POINTS_LIMIT)
        sample = new[len(new.time) - 1 - np.unique(new.time[::-1] // apart_s, return_index=True)[1]]
        for at_s, value in zip(sample.time.tolist(), sample.value.tolist(), strict=True):
            store.set(metric, at_s, value, labels, unit="1")
