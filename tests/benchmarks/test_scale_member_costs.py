"""Tests that the busiest member's traffic per view and per barrier grows about linearly with the job."""

import runpy
from pathlib import Path

import pytest

COSTS = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "scale_member_costs.py"))


@pytest.mark.parametrize("exchange", ["view_change", "one_barrier", "late_result"])
def test_four_times_the_workers_cost_a_few_more_links_and_no_quadratic_traffic(exchange):
    small, large = (COSTS[exchange](workers) for workers in (128, 512))
    assert large.links == small.links + 3
    assert large.bytes < 6 * small.bytes
