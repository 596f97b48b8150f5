"""Tests of the process and host resource metrics."""

import os

import psutil
import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from orch_core.telemetry import cgroups
from orch_telemetry_otlp.system_metrics import Process, Utilization, observe_host


def test_the_first_share_of_the_cpus_is_that_of_the_process_so_far() -> None:
    """CPU time advances in 10 ms ticks, so one tick just before the first export could read as ten CPUs."""
    for _ in range(20):
        [told] = Utilization(Process(os.getpid()))()
        assert 0 < told.value <= 1


def test_a_process_is_measured_as_psutil_does() -> None:
    ours, theirs = Process(os.getpid()), psutil.Process()
    assert ours.threads() == theirs.num_threads()
    assert ours.memory() == pytest.approx(theirs.memory_info().rss, rel=0.05)
    assert ours.cpu_s() == pytest.approx(sum(theirs.cpu_times()[:2]), abs=0.1)


def test_the_host_is_what_a_container_may_use_of_it(monkeypatch):
    facts = {"cpus": 0.5, "cpu_time_s": 0.0, "memory_limit": 1000, "memory_used": 250}
    for name, value in facts.items():
        monkeypatch.setattr(cgroups, name, lambda value=value: value)
    reader = InMemoryMetricReader()
    observe_host(MeterProvider([reader], shutdown_on_exit=False).get_meter("test"))
    monkeypatch.setattr(cgroups, "cpu_time_s", lambda: 1e6)
    [found] = reader.get_metrics_data().resource_metrics
    points = {m.name: [p.value for p in m.data.data_points] for m in found.scope_metrics[0].metrics}
    assert points["system.memory.usage"] == [250, 750]
    assert points["system.memory.utilization"] == [0.25]
    assert points["system.cpu.utilization"][0] > 1e4  # a million CPU seconds on half a CPU, within moments


def test_the_processes_of_a_worker_are_summed():
    parent = Process(os.getppid())
    assert Process(os.getppid(), [os.getppid()] * 2).memory() == pytest.approx(3 * parent.memory(), rel=0.2)
