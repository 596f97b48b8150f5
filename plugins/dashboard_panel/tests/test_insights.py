"""Tests of the calculations in insights. test_judged.py tests which jobs trigger them."""

from collections.abc import Callable

import numpy as np
import pytest

from orch_dashboard_panel import insights
from orch_dashboard_panel.insight_queries import InsightQueries
from orch_dashboard_panel.insights import Insight, compute
from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.store import Event, Span, Store

NOW = 1_800_000_000.0
UNITS = {"orch.train.loss": "1"}


class Feed:
    """A builder of a store with `seconds` of test data, at one point per second."""

    def __init__(self, seconds: int = 600) -> None:
        self.store = Store()
        self.times = NOW - np.arange(seconds, 0, -1) + 1

    def line(self, name: str, values: float | Callable[[np.ndarray], np.ndarray], **labels: str) -> Feed:
        series = self.store.series_of(Metric(name, Kind.GAUGE, UNITS.get(name, "")), "", tuple(sorted(labels.items())))
        assert series
        age = self.times - self.times[0]
        for at, value in zip(self.times, values(age) if callable(values) else [values] * len(age), strict=True):
            self.store.add(series, float(at), float(value))
        return self

    def found(self, function: Callable[[InsightQueries], object]) -> list[Insight]:
        return list(function(InsightQueries(self.store, NOW)))  # type: ignore[call-overload]


@pytest.mark.parametrize(("recovery_s", "advice"), [(1.0, "orch logs w1"), (90.0, "orch drain w1")])
def test_a_place_is_drained_only_if_its_deaths_cost_more_than_it_brings(recovery_s: float, advice: str) -> None:
    """Slot w1 loses four incarnations. Draining it would cost a quarter of the throughput of four slots."""
    feed = Feed().line("orch.view.wanted", 4)
    for k in range(4):
        died_s = NOW - 400 + 100 * k
        feed.store.add_event(Event(died_s, "orch.died", "", attributes={"orch.worker": f"w1.{k}"}))
        for survivor in "023":
            feed.store.add_span(Span(f"{k}", survivor, "", "recovery", died_s, died_s + recovery_s, {}, {}))
    [insight] = feed.found(insights.view_churn)
    assert insight.subject == "w1"
    assert insight.action.count(f"`{advice}`") == 1


def test_the_gravest_come_first() -> None:
    feed = Feed().line("orch.raft.term", 1, instance="c0").line("orch.train.loss", np.nan)
    assert [insight.severity for insight in compute(InsightQueries(feed.store, NOW))] == ["critical", "info"]


def test_the_costs_of_a_step_precede_other_advice_of_their_severity_but_not_if_the_job_is_efficient() -> None:
    def insight(kind: str, severity: str) -> Insight:
        return Insight(kind, "job", severity, "", "", "", "")

    found = [insight("memory", "critical"), insight("view-churn", "warning"), insight("clock-skew", "info")]
    for cost, place in (
        (insight("missing-workers", "warning"), 1),
        (insight("input-bound", "info"), 2),
        (insight("efficient", "info"), 3),
    ):
        assert insights.with_step_costs(found, [cost]) == [*found[:place], cost, *found[place:]]


def test_only_a_job_whose_workers_report_no_costs_gets_its_largest_phase() -> None:
    def kinds(spec: dict[str, str]) -> list[tuple[str, str]]:
        figures = InsightQueries(Feed().store, NOW, spec=spec)
        figures.phase_shares = lambda: {"forward": 0.3, "backward": 0.6, "optimizer": 0.1}
        return [(insight.kind, insight.subject) for insight in compute(figures)]

    assert (kinds({"mode": "torchrun"}), kinds({})) == ([("largest-phase", "backward")], [])
