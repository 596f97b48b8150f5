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
UNITS = {"orch.pass.duration": "s", "orch.train.loss": "1", "orch.train.samples": "{sample}", "orch.sync.bytes": "By"}
COUNTERS = {"orch.train.samples", "orch.sync.bytes"}


class Feed:
    """A builder of a store with `seconds` of test data, at one point per second."""

    def __init__(self, seconds: int = 600) -> None:
        self.store = Store()
        self.times = NOW - np.arange(seconds, 0, -1) + 1

    def line(self, name: str, values: float | Callable[[np.ndarray], np.ndarray], **labels: str) -> "Feed":
        kind = Kind.COUNTER if name in COUNTERS else Kind.GAUGE
        series = self.store.series_of(Metric(name, kind, UNITS.get(name, "")), "", tuple(sorted(labels.items())))
        assert series
        age = self.times - self.times[0]
        for at, value in zip(self.times, values(age) if callable(values) else [values] * len(age), strict=True):
            self.store.add(series, float(at), float(value))
        return self

    def passes(self, **taken: float) -> "Feed":
        for worker, value in taken.items():
            self.line("orch.pass.duration", value, orch_worker=worker)
        return self

    def found(self, function: Callable[[InsightQueries], object]) -> list[Insight]:
        return list(function(InsightQueries(self.store, NOW)))  # type: ignore[call-overload]


def test_the_gain_of_replacing_a_straggler_is_what_the_deal_would_give() -> None:
    """Two workers at 10 passes/s and one at 5: 25 now, 30 with three alike."""
    [insight] = Feed().passes(w0=0.1, w1=0.1, w2=0.2).found(insights.straggler)
    assert insight.figures["gain"] == pytest.approx(0.2)


def test_whatever_the_others_are_like_the_gain_is_one() -> None:
    """A peer that is faster than the median must not count as a loss. Among 61 workers, the gain is too small."""
    [insight] = Feed().passes(w0=0.05, w1=0.1, w2=0.1, w3=0.2).found(insights.straggler)
    assert insight.figures["gain"] == pytest.approx((10 - 5) / (20 + 10 + 10 + 5))
    many = {f"w{k}": 0.1 for k in range(60)}
    assert Feed().passes(**many, w60=0.2).found(insights.straggler) == []


def test_a_dead_worker_is_not_slow() -> None:
    """A dead worker's last points still look fresh for some seconds."""
    feed = Feed().passes(w0=0.1, w1=0.1).line("orch.pass.duration", 0.5, orch_worker="w2.1")
    assert len(feed.found(insights.straggler)) == 1
    feed.store.add_event(Event(NOW, "orch.died", "w2.1 was killed by signal 9", attributes={"orch.worker": "w2.1"}))
    assert feed.found(insights.straggler) == []


def test_who_has_just_joined_is_no_straggler() -> None:
    feed = Feed().passes(w0=0.1, w1=0.1)
    joined = feed.store.series_of(Metric("orch.pass.duration", Kind.GAUGE, "s"), "", (("orch_worker", "w2"),))
    assert joined
    for at in feed.times[-5:]:
        feed.store.add(joined, float(at), 0.5)
    assert feed.found(insights.straggler) == []


def test_who_has_just_joined_or_left_is_not_compared() -> None:
    feed = Feed().passes(w0=0.1, w1=0.1)
    feed.line("orch.train.samples", lambda age: 30 * age, orch_worker="w0")
    joined = feed.store.series_of(Metric("orch.train.samples", Kind.COUNTER, "{sample}"), "", (("orch_worker", "w1"),))
    assert joined
    for at in feed.times[-20:]:
        feed.store.add(joined, float(at), 10 * (float(at) - NOW + 20))
    assert feed.found(insights.uneven_shards) == []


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
    assert insight.action.startswith(advice)


def test_the_gravest_come_first() -> None:
    feed = Feed().line("orch.raft.term", 1, instance="c0").line("orch.train.loss", np.nan)
    assert [insight.severity for insight in compute(InsightQueries(feed.store, NOW))] == ["critical", "info"]


@pytest.mark.parametrize(
    ("hosts", "sent", "sync", "is_advised"),
    [
        ("ab", 1e8, "allreduce", True),
        ("aa", 1e8, "allreduce", False),
        ("ab", 168, "allreduce", False),
        ("ab", 1e8, "topk", False),
    ],
)
def test_compression_is_advised_only_for_large_uncompressed_gradients_between_hosts(hosts, sent, sync, is_advised):
    feed = Feed().passes(w0=0.1, w1=0.1).line("orch.sync.bytes", lambda age: sent * age, orch_worker="w0")
    for number, host in enumerate(hosts):
        feed.line("orch.view.number", 1, orch_worker=f"w{number}", host_name=host)
    figures = InsightQueries(feed.store, NOW, spec={"sync": sync})
    figures.step_s, figures.phase_shares = 1.0, lambda: {"sync": 0.9, "forward": 0.1}
    [insight] = insights.communication_bound(figures)
    assert ("--sync quantized" in insight.action) is is_advised


def test_a_tiny_model_gets_one_advice_and_no_loader_processes_or_replacements() -> None:
    figures = InsightQueries(Feed().passes(w0=0.0004, w1=0.0004, w2=0.0009).store, NOW)
    figures.step_s, figures.phase_shares = 0.004, lambda: {"sync": 0.35, "wait": 0.32, "data": 0.2, "forward": 0.13}
    assert [insight.action for insight in compute(figures)] == ["a larger batch_size"]
