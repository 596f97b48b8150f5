"""Tests that the control plane's work grows linearly with the job, with the benchmarks' mixes, stand-ins and jobs."""

import importlib
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts import codec
from orch_runtime.protocol.leader.next_cluster_state import decide, progress


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module


class CountedId(str):
    """A worker id whose comparisons are calls of a Python function, so that a search in a tuple is counted too."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other):
        return str.__eq__(self, other)


def calls_of_a_round(state, observed, now):
    state, observed, calls = replace(state), replace(observed), 0  # without their indexes

    def count(*_):
        nonlocal calls
        calls += 1

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        decide(state, observed, now, now)
        progress(state, observed, now)
    finally:
        sys.setprofile(before)
    return calls


@pytest.mark.slow
def test_four_times_the_workers_cost_the_leader_about_four_times_the_calls(benchmark, monkeypatch):
    scale = benchmark("scale_decide")
    monkeypatch.setattr(scale, "WorkerId", CountedId)
    small, large = ({name: calls_of_a_round(*mix, scale.NOW) for name, mix in scale.mixes(n)} for n in (64, 256))
    growth = {name: round(large[name] / small[name], 1) for name in small}
    del growth["partition: two halves, with a link to each host"]  # the statuses themselves grow quadratically
    assert len(growth) > 10
    assert {name: factor for name, factor in growth.items() if factor > 5} == {}


def test_a_long_history_of_views_does_not_multiply_the_cluster_state(benchmark):
    state, _ = next(mix for name, mix in benchmark("scale_decide").mixes(512) if name == "all compute")
    assert [len(view.members) for view in state.history] == [512] * 64
    assert len(codec.encode(state)) < 700 * 512


@pytest.mark.live
def test_real_coordinators_serve_the_stand_ins_of_a_large_job_through_a_death(benchmark):
    found = benchmark("scale_stand_ins").serve_stand_ins(72, seconds=0.5, deaths=1)
    assert (found["workers"], found["agents"], len(found["death_to_view_everywhere_s"])) == (72, 9, 1)
    assert found["views"] >= 3  # the start, the death and the join


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.clock  # it would starve the jobs of other tests
@pytest.mark.timeout(900)
def test_64_workers_survive_a_kill_and_evict_nobody(benchmark):
    found = benchmark("scale_real_jobs").measure_job(64, steps=5)
    assert (found["evictions"], found["lost_steps"], found["same_weights"]) == (0, 0, True)
