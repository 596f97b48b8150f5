"""`orch run --on ssh:...` with real hosts, as far as one machine can have some: each has a network and an sshd."""

import http.client
import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import pytest

from orch_runtime.agent.folder import is_living
from orch_testing.live import HANG_S, POLL_S
from orch_testing.netns import Host, Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support.launched import JOB, Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(("a", "b", "c", "d")) as found:
        yield found


@pytest.fixture
def on(hosts: Hosts, tmp_path: Path) -> list[str]:
    """Start sshd on all hosts but the first, and return the options that select them."""
    others = [hosts[name] for name in "bcd"]
    known = start_servers(others, tmp_path)
    given = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
    return ["--on", f"ssh:{','.join(host.address for host in others)}", *given, "--per-host", "1"]


@pytest.mark.proves("launch_ssh", "orch logs")
def test_a_job_on_hosts_with_ssh(hosts: Hosts, on: list[str], tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text("raise ImportError('this is a file of the user')")
    with Launched(hosts["a"], tmp_path) as job:
        job.start("--workers", "2", *on)
        begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        job.until(lambda: "w1.1 | hello" in job.orch("logs"))  # its host is about to be cut off for good

        lost = next(host for host in hosts if host.address == begun["workers"][1]["host"])
        hosts.isolate({lost.name})
        job.wait_for(lambda status: len(members(status)) == 1)
        job.wait_for(lambda status: len(members(status)) == 2)

        kill_both(job)
        killed_at = time.monotonic()
        job.start("--workers", "2", *on)
        job.until(lambda: "job far continues, with the options" in job.output())
        found = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        assert found["views"] == begun["views"] + 2, "the workers have trained on"
        assert found["step"] > 10 * (time.monotonic() - killed_at) / 2

        job.orch("scale", "1")
        job.wait_for(lambda status: len(members(status)) == 1)
        assert "ends after its current step" in job.orch("stop")
        assert job.end() == 0
        assert {"w0.1 | hello", "w1.1 | hello", "w1.3 | hello"} <= {*job.orch("logs").splitlines()}

        job.start("--workers", "1", "--resume", *on)
        resumed = job.wait_for(lambda status: status["status"] == "running" and status["step"])
        assert resumed["step"] >= found["step"]
        assert job.signal(signal.SIGINT) == 130


@pytest.mark.thorough
def test_a_dashboard_here_shows_what_workers_there_measure_and_nobody_waits_for_it(
    hosts: Hosts, on: list[str], tmp_path: Path
) -> None:
    typed = ["--workers", "2", "--dashboard", "--dashboard-port", "0", *on]
    with Launched(hosts["a"], tmp_path) as job:
        job.start(*typed)
        job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        for metric in ("orch.step.number", "orch.pass.duration", "process.memory.usage"):
            until_both_tell(job, hosts["a"], metric)
        job.until(lambda: told(hosts["a"], newest_page(job), "orch.train.loss"))  # one series for the whole job

        dashboard = json.loads((tmp_path / ".orch" / JOB / "dashboard.json").read_text())["pid"]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            os.kill(dashboard, number)
            before = job.wait_for(lambda status: status["step"])["step"]
            found = job.wait_for(lambda status, before=before: status["step"] > before + 100)
            assert (found["views"], len(members(found))) == (1, 2)

        kill_both(job)
        earlier = job.output().count("dashboard: http")  # the killed dashboard may have been restarted
        job.start(*typed)
        job.until(lambda: job.output().count("dashboard: http") > earlier)
        again = job.wait_for(lambda status: status["step"] > found["step"])
        until_both_tell(job, hosts["a"], "orch.step.number", more_than=again["step"])
        job.orch("stop")
        assert job.end() == 0, job.output()[-3000:]


@pytest.mark.thorough
def test_workers_with_several_processes_on_hosts_with_ssh(hosts: Hosts, on: list[str], tmp_path: Path) -> None:
    script = Path(__file__).parents[3] / "tests" / "scripts" / "local_rank_faults.py"
    (tmp_path / "slow").touch()
    with Launched(hosts["a"], tmp_path) as job:
        job.start_script("--workers", "2", "--procs-per-worker", "2", *on, str(script))
        begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        os.kill(begun["workers"][1]["other_pids"][0], signal.SIGKILL)
        job.until(lambda: "w1.1 was killed by signal 9 in local rank 1" in job.output())
        (tmp_path / "slow").unlink()
        assert job.end() == 0, job.output()[-3000:]
        assert "this is local rank 1." in job.orch("logs", "w0:1")
        assert "this is local rank 1." not in job.output()


def kill_both(job: Launched) -> None:
    """Kill the command, and the background process that it has left on its host."""
    assert job.signal(signal.SIGKILL) < 0
    os.kill(job.agent_pid(), signal.SIGKILL)
    job.until(lambda: not is_living(job.folder / ".orch" / JOB))


def newest_page(job: Launched) -> str:
    return re.findall(r"dashboard: (http\S+)", job.output())[-1]


def until_both_tell(job: Launched, host: Host, metric: str, *, more_than: float = -1.0) -> None:
    """Wait until the newest dashboard on `host` has a value of `metric` above `more_than` for both workers."""
    page = newest_page(job)
    deadline = time.monotonic() + HANG_S
    found: dict[str, float] = {}
    while not {"w0.1", "w1.1"} <= {worker for worker, value in found.items() if value > more_than}:
        assert time.monotonic() < deadline, f"{metric}: {found}"
        time.sleep(POLL_S)
        found = {one["metric"].get("orch_worker", ""): float(one["value"][1]) for one in told(host, page, metric)}


def told(host: Host, page: str, metric: str) -> list[dict[str, Any]]:
    """Query the dashboard on `host` for a metric."""

    def ask() -> Any:
        connection = http.client.HTTPConnection(urlsplit(page).netloc, timeout=30)
        try:
            connection.request(
                "GET", f"/api/v1/query?query={quote(json.dumps(metric).join('{}'))}&{urlsplit(page).query}"
            )
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    found: list[dict[str, Any]] = host.call(ask)["data"]["result"]
    return found
