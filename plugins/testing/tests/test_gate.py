"""Tests of the gate at which a test's script waits."""

import pytest

from orch_testing import gate as module
from orch_testing.gate import Gate


class Clock:
    """A replacement for the module `time`, in which sleeping takes no time."""

    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(module, "time", clock := Clock())
    return clock


@pytest.mark.parametrize(("step", "waited_s"), [(0, 0.25), (5, 1.0), (8, 1.0), (9, 1000.0)])
def test_a_closed_gate_delays_the_earlier_steps_and_holds_the_last(clock, step, waited_s):
    Gate(10, lambda: clock.now >= 1000, pause_s=0.25, crawl_at=5).wait(step)
    assert clock.now == pytest.approx(waited_s, abs=module.POLL_S)


def test_an_open_gate_delays_no_step(clock, monkeypatch, tmp_path):
    for name, value in {"GATE": str(tmp_path), "PAUSE": "3", "CRAWL_AT": "5"}.items():
        monkeypatch.setenv(name, value)
    for step in range(10):
        Gate.from_environment(10).wait(step)
    assert clock.now == 0


def test_a_script_without_a_gate_only_pauses(clock):
    Gate(10, pause_s=0.25).wait(9)
    assert clock.now == 0.25
