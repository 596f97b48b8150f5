"""Tests of the in-memory store: ring buffers, downsampling and limits."""

import numpy as np
import pytest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

from orch_dashboard_panel.metric_names import Kind, Metric, labels_of
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.series_buffers import (
    COUNT,
    LAST,
    MAXIMUM,
    MEAN,
    MINIMUM,
    RAW,
    TIME,
    WINDOWS,
    Ring,
    windows_of,
)
from orch_dashboard_panel.store import NAMES_LIMIT, PHASES_LIMIT, Event, Names, Phase, Store

GAUGE = Metric("orch.gpu.utilization", Kind.GAUGE, "1")
T0 = 1_800_000_000.0


def test_a_window_keeps_minimum_maximum_mean_count_and_last() -> None:
    rows = windows_of(np.array([[0.0, 3.0, 9.0, 12.0], [4.0, 1.0, 7.0, 5.0]]), 10.0)
    assert rows[:, 0].tolist() == [9.0, 7.0, 1.0, 7.0, 4.0, 3.0]
    assert rows[[TIME, LAST, COUNT], 1].tolist() == [12.0, 5.0, 1.0]


def test_a_nan_does_not_hide_the_extremes_of_its_window() -> None:
    rows = windows_of(np.array([[0.0, 1.0, 2.0], [4.0, np.nan, 7.0]]), 10.0)
    assert rows[[MINIMUM, MAXIMUM], 0].tolist() == [4.0, 7.0]
    assert np.isnan(rows[MEAN, 0])


def test_a_metric_is_listed_once_although_only_some_of_its_sources_describe_it() -> None:
    store, described = Store(), Metric(GAUGE.name, GAUGE.kind, GAUGE.unit, "How busy the GPU is")
    store.series_of(described, "", (("orch_worker", "w0"),))
    store.series_of(GAUGE, "", ())
    assert store.metrics() == {described: 2}


def test_points_that_are_not_newer_are_dropped_and_counted() -> None:
    store = Store()
    series = store.series_of(GAUGE, "", ())
    assert series is not None
    for at in (1.0, 2.0, 2.0, 1.5, 3.0):
        store.add(series, at, at)
    assert store.points(series, 0, 9)[0].tolist() == [1.0, 2.0, 3.0]
    assert store.counts["dropped.out_of_order"] == 2


def test_data_older_than_an_hour_comes_from_windows_without_duplicates() -> None:
    ring = Ring()
    now = T0
    for second in range(2 * 3600):
        ring.add(T0 + second, float(second))
        if second % 60 == 59:
            for tier in WINDOWS:
                end = (T0 + second + 1) // tier.width_s * tier.width_s
                ring.seal(tier, end - 60, end)
            now = T0 + second
            ring.expire(now)
    times, values = ring.between(T0, now)
    assert (np.diff(times) > 0).all()
    assert len(ring.rows(RAW, T0, now + 1)) == 2
    assert 3600 <= ring.rows(RAW, T0, now + 1).shape[1] <= 3602
    assert len(times) == 3601 + 360 or abs(len(times) - 3961) <= 2
    lowest = ring.between(T0, T0 + 59, MINIMUM)[1]
    assert lowest.tolist() == [0.0, 10.0, 20.0, 30.0, 40.0, 50.0]


def test_a_series_beyond_the_limit_is_refused_and_counted() -> None:
    store = Store(series_limit=2)
    made = [store.series_of(GAUGE, "", (("worker", name),)) for name in ("w0", "w1", "w2", "w0")]
    assert [series is None for series in made] == [False, False, True, False]
    assert store.counts["dropped.series_limit"] == 1


def test_a_series_has_both_names() -> None:
    store = Store()
    series = store.series_of(Metric("orch.step.duration", Kind.HISTOGRAM, "s"), "count", ())
    assert store.named("orch.step.duration_count") == [series]
    assert store.named("orch_step_duration_seconds_count") == [series]
    assert Metric("orch.sync.bytes", Kind.COUNTER, "By").prometheus == "orch_sync_bytes_total"
    assert Metric("x.rate", Kind.GAUGE, "By/s").prometheus == "x_rate_bytes_per_second"
    assert Metric("orch.step.number", Kind.GAUGE, "{step}").prometheus == "orch_step_number"


def test_labels_are_those_of_prometheus_and_the_point_wins() -> None:
    resource = {"service.name": "orch", "service.instance.id": "w0.1", "host.name": "a", "orch.worker": "w0"}
    assert dict(labels_of(resource, {"orch.worker": "w7"})) == {
        "job": "orch",
        "instance": "w0.1",
        "host_name": "a",
        "orch_worker": "w7",
    }


def test_a_restarted_process_continues_its_series() -> None:
    resource = {"service.instance.id": "c0", "process.pid": "7", "telemetry.sdk.name": "x"}
    assert labels_of(resource, {}) == (("instance", "c0"),)
    assert dict(labels_of({"process.pid": "7"}, {})) == {"process_pid": "7"}, "it has no other name"


def test_a_series_is_stale_after_three_intervals() -> None:
    store = Store()
    series = store.series_of(GAUGE, "", ())
    assert series is not None
    assert series.stale_after_s == 10.0  # a leader that died after one export must not look alive for minutes
    for at in range(0, 50, 10):
        store.add(series, float(at), 1.0)
    assert series.stale_after_s == 30.0


@pytest.mark.slow
def test_phases_of_many_workers_are_kept_in_order_and_bounded() -> None:
    store = Store()
    for worker in ("w0", "w1"):
        store.add_phases([Phase(T0 + step, T0 + step + 0.5, step, worker, "sync") for step in range(10)])
    phases = store.phases(T0 + 2, T0 + 3)
    assert [(p.step, p.worker) for p in phases] == [(2, "w0"), (2, "w1"), (3, "w0"), (3, "w1")]
    store.add_phases([Phase(T0 + 100 + k / 1000, T0 + 101 + k, k, "w0", "sync") for k in range(PHASES_LIMIT + 5)])
    assert len(store.phases(T0, np.inf)) == PHASES_LIMIT


def test_listeners_receive_events_at_once() -> None:
    store, received = Store(), list[Event]()
    store.listeners.append(received.append)
    store.add_event(Event(T0, "orch.worker.lost", "w1 is gone"))
    assert [event.name for event in received] == ["orch.worker.lost"]


def test_names_beyond_the_limit_become_other():
    names = Names()
    numbers = [names.number(str(index)) for index in range(NAMES_LIMIT + 2)]
    assert [names.text(number) for number in numbers[-3:]] == [str(NAMES_LIMIT - 1), "other", "other"]


def test_series_of_dead_workers_are_evicted_and_an_evicted_sender_may_return() -> None:
    store = Store(series_limit=10, clock=lambda: T0 + 1e6)
    intake = OtlpIngester(store)

    def send(worker: int, at_s: float) -> None:
        request = ExportMetricsServiceRequest()
        sent = request.resource_metrics.add()
        sent.resource.attributes.add(key="orch.worker").value.string_value = f"w1.{worker}"
        metric = sent.scope_metrics.add().metrics.add(name=GAUGE.name)
        metric.gauge.data_points.add(time_unix_nano=int(at_s * 1e9), as_double=1.0)
        intake.metrics(request)

    def workers() -> list[str]:
        return [dict(series.labels)["orch_worker"] for series in store.named(GAUGE.name)]

    for worker in range(1, 31):
        send(worker, T0 + 1000 * worker)
        store.seal(T0 + 1000 * worker)
    assert workers() == [f"w1.{worker}" for worker in range(23, 31)]
    send(22, T0 + 31_000)
    assert (workers()[-1], store.counts["dropped.series_limit"]) == ("w1.22", 0)
