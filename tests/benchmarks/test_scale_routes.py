"""Tests that the real routes spread a large job's traffic over all workers."""

import runpy
from pathlib import Path

import pytest

ROUTES = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "scale_routes.py"))
SIZES = [(80, 10**8), *(pytest.param(workers, 10**9, marks=pytest.mark.thorough) for workers in (256, 1024))]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dead", "interrupted", "transport"),
    [
        *((dead, False, transport) for dead in ((), (77,)) for transport in ("links", "islands")),
        ((77,), True, "links"),  # an interrupted step is the first of its view, which has no collective yet
    ],
)
@pytest.mark.parametrize(("workers", "parameters"), SIZES)
def test_no_worker_moves_twice_the_mean_or_has_many_links(workers, parameters, dead, interrupted, transport):
    job = ROUTES["Job"](workers, dead, interrupted=interrupted)
    traffic = [job.traffic(member, parameters, transport) for host in job.hosts for member in host]
    assert sum(one.sent_bytes for one in traffic) == sum(one.received_bytes for one in traffic)
    assert ROUTES["busiest_over_mean"](traffic) < 2
    assert max(len(one.remote_peers) for one in traffic) <= 20
