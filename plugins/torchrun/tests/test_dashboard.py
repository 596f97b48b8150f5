"""Tests of the alerts and incidents that the dashboard shows for real jobs."""

import contextlib
import os
import signal

import pytest

from orch_testing.netns import Hosts, why_not
from torchrun_jobs import DDP, IN_NAMESPACES, PATIENCE_S, RESTARTS, Command, Here, ask

pytestmark = [pytest.mark.live, pytest.mark.timeout(2 * PATIENCE_S)]

FOREVER = ("--until", "never")
OF_THE_MACHINE = {"CpuSaturated", "MemoryHigh", "CommitSlow", "TelemetryDropped", "DashboardOverloaded"}


def fired(job):
    """Return the name and subject of each alert that has fired, other than those about a busy machine."""
    labels = [row["labels"] for row in ask(job, "alerts/history")["history"]]
    found = {(one["alertname"], one.get("orch_worker")) for one in labels}
    return {(name, subject) for name, subject in found if name not in OF_THE_MACHINE}


def kill_rank(job, rank, view):
    os.kill(job.wait_for_steps(2, after_view=view - 1)["workers"][rank]["pid"], signal.SIGKILL)
    job.wait_for_steps(2, after_view=view)


@pytest.mark.thorough
def test_an_incident_names_only_the_rank_that_died_and_repeated_deaths_raise_an_alert(tmp_path):
    with Command(Here(), tmp_path) as job:
        job.begin("--nproc-per-node", "2", RESTARTS, "--dashboard", "--dashboard-port", "0", DDP, *FOREVER)
        for view in (1, 2, 3):
            kill_rank(job, 1, view)
        job.until(lambda: ("ViewChurn", None) in fired(job))
        assert not {"RecoverySlow", "FewerWorkers"} & {name for name, _ in fired(job)}
        job.until(lambda: [bool(one["lost"]) for one in ask(job, "incidents")["incidents"]] == [True] * 3)
        assert [one["lost"] for one in ask(job, "incidents")["incidents"]] == [["w1.3"], ["w1.2"], ["w1.1"]]


@pytest.mark.thorough
def test_a_slow_rank_raises_an_alert_and_a_restart_raises_none(tmp_path):
    with Command(Here(), tmp_path) as job:
        job.begin(
            "--nproc-per-node", "2", RESTARTS, "--dashboard", "--dashboard-port", "0", DDP, *FOREVER, "--slow", "1"
        )
        kill_rank(job, 0, view=1)
        job.until(lambda: fired(job))
        assert fired(job) == {("Straggler", "w1.2")}


@pytest.mark.thorough
@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
@pytest.mark.clock  # beside other jobs, a dashboard without viewers gets next to no processor time
def test_a_job_that_waits_for_a_host_raises_an_alert(tmp_path):
    with Hosts("ab") as hosts, contextlib.ExitStack() as stack:
        first, second = (stack.enter_context(Command(host, tmp_path, os.environ | IN_NAMESPACES)) for host in hosts)
        flags = (RESTARTS, "--nnodes", "2", "--master-addr", hosts["a"].address)
        first.begin(*flags, "--node-rank", "0", "--dashboard", DDP, *FOREVER)
        second.begin(*flags, "--node-rank", "1", DDP, *FOREVER)
        first.wait_for_steps(2)
        second.signal(signal.SIGKILL)
        first.until(lambda: ("FewerWorkers", None) in hosts["a"].call(lambda: fired(first)))
        assert hosts["a"].call(lambda: fired(first)) == {("FewerWorkers", None), ("WorkerSilent", "w1.1")}
