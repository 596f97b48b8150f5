"""Helpers that evaluate PromQL at one point in time and return plain numbers, for computing advice about a job."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel.promql import Expression, evaluate, parse
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.store import Event, Phase, Span, Store

WORKER = "orch_worker"
HOST = "host_name"

# Window of `phase_shares`: whichever is longer.
SHARES_S = 60.0
SHARES_STEPS = 10

MIN_PHASE_TIME_S = 0.5  # minimum phase time, summed over all workers, for the shares to be meaningful
_STEP = "sum(increase(orch_step_duration_seconds_sum[1h])) / sum(increase(orch_step_duration_seconds_count[1h]))"
DIED = EventKind.DIED.log_name
EXIT_EVENTS = frozenset({DIED, EventKind.EXITED.log_name})


class InsightQueries:
    """A read-only view of the telemetry store at the time `now_s`, from which advice about the job is computed.

    `resumed_s` is the Unix time at which the job was resumed, or 0; earlier metrics and events are ignored. `spec`
    holds the job's settings.
    """

    def __init__(
        self, store: Store, now_s: float, resumed_s: float = 0.0, spec: Mapping[str, Any] | None = None
    ) -> None:
        self.spec = spec or {}  # the job's settings, if they are known
        self._resumed_s = resumed_s  # older events and points are about other processes with the same ids
        self._store = store
        self.now_s = now_s

    def by(self, label: str, query: str) -> dict[str, float]:
        """Evaluate a PromQL query and return a mapping from each result's value of `label` to its number.

        NaN results are omitted, and so are keys that are the id of an exited worker.
        """
        rows = evaluate(_parsed(query), self._store, np.array([self.now_s]), self._resumed_s).rows
        found = ((dict(row.labels).get(label, ""), float(row.values[0])) for row in rows)
        return {key: value for key, value in found if not np.isnan(value) and key not in self._exited_workers}

    @functools.cached_property
    def _exited_workers(self) -> frozenset[str]:
        """The ids of the workers that have died or exited.

        Queries still return the last metric samples of such workers for some seconds, so these ids are filtered out to
        avoid advice about a worker that no longer exists.
        """
        ended = (event.attributes.get("orch.worker") for event in self.events(np.inf) if event.name in EXIT_EVENTS)
        return frozenset(str(worker) for worker in ended if worker)

    def value(self, query: str) -> float | None:
        """Evaluate `query` and return its value, or None unless the result is exactly one value that is not NaN."""
        rows = evaluate(_parsed(query), self._store, np.array([self.now_s]), self._resumed_s).rows
        return float(rows[0].values[0]) if len(rows) == 1 and not np.isnan(rows[0].values[0]) else None

    def line(
        self, name: str, last_s: float, fits: Callable[[Mapping[str, str]], bool] = lambda _: True
    ) -> tuple[Floats, Floats]:
        """Return the times and values of the metric `name` in the last `last_s` seconds, including NaN values.

        `fits` filters the metric's time series by their labels. If several match, the one with the most samples is
        used.
        """
        lines = [
            self._store.points(series, max(self.now_s - last_s, self._resumed_s), self.now_s)
            for series in self._store.named(name)
            if fits(dict(series.labels))
        ]
        return max(lines, key=lambda line: len(line[0]), default=(np.empty(0), np.empty(0)))

    @functools.cached_property
    def hosts(self) -> dict[str, str]:
        """The host name of each worker."""
        labels = (dict(series.labels) for series in self._store.named("orch.view.number"))
        return {of[WORKER]: of[HOST] for of in labels if WORKER in of and HOST in of}

    @functools.cached_property
    def step_s(self) -> float:
        """The mean step duration over the last hour, or 0 if unknown."""
        return self.value(_STEP) or 0.0

    def phase_shares(self) -> dict[str, float]:
        """Return the fraction of the workers' time spent in each phase of a step, such as "data", "forward" or "sync".

        The fractions cover the last minute or the last ten steps, whichever is longer. Return {} if there is too little
        data.
        """
        since_s = self.now_s - max(SHARES_S, SHARES_STEPS * self.step_s)
        if self._store.phases_since_s > since_s:
            return {}
        spent = self._store.phase_seconds(since_s, self.now_s)
        spent.pop("step", None)
        whole = sum(spent.values())
        return {name: seconds / whole for name, seconds in spent.items()} if whole > MIN_PHASE_TIME_S else {}

    def phases(self, last_s: float, name: str) -> list[Phase]:
        return self._store.phases(self.now_s - last_s, self.now_s, name)

    def spans(self, last_s: float, *names: str) -> list[Span]:
        return [s for s in self._store.all_spans() if s.name in names and self.now_s - last_s <= s.end_s <= self.now_s]

    def events(self, last_s: float) -> list[Event]:
        since_s = max(self.now_s - last_s, self._resumed_s)
        return [event for event in self._store.all_events() if since_s <= event.at_s <= self.now_s]


@functools.cache
def _parsed(query: str) -> Expression:
    return parse(query)
