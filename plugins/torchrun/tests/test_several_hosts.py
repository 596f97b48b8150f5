"""Tests that a job continues after the loss of any one host. The hosts are network namespaces."""

import contextlib
import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from cluster import Cluster
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from torchrun_jobs import DDP, IN_NAMESPACES, PATIENCE_S, RESTARTS, Command, lose

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.timeout(2 * PATIENCE_S),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]
THOROUGH = pytest.mark.thorough


def addresses(status):
    return [member["address"].rpartition(":")[0] for member in status["view"]["members"]]


@THOROUGH
@pytest.mark.parametrize("lost", ["a", "b", "c"])
def test_with_a_command_on_each_host_the_job_shrinks_after_a_loss_grows_again_and_can_be_scaled(tmp_path, lost):
    with Hosts("abc") as hosts, contextlib.ExitStack() as stack:
        flags = [RESTARTS, "--nnodes", "2:3", "--rdzv-backend", "c10d", "--rdzv-endpoint", hosts["a"].address]
        words = [*flags, "--rdzv-conf", "last_call_timeout=600,keep_alive_interval=1", DDP, "--until", "end"]
        jobs = {name: stack.enter_context(Command(hosts[name], tmp_path, os.environ | IN_NAMESPACES)) for name in "abc"}
        for job in jobs.values():
            job.begin(*words)
        watcher = jobs["b" if lost != "b" else "c"]
        watcher.wait_for(lambda status: status["survives"] == 1 and (tmp_path / "snapshot.pt").exists())
        before = watcher.wait_for_steps(3)

        lose(hosts, lost)
        jobs[lost].end()
        shrunk = watcher.wait_for_steps(2, before["view"]["number"])
        assert addresses(shrunk) == [one for one in addresses(before) if one != hosts[lost].address]
        assert "does not answer" in shrunk["view"]["reason"]

        hosts.heal()
        jobs[lost].begin(*words)
        grown = watcher.wait_for_steps(3, shrunk["view"]["number"])
        assert addresses(grown) == [*addresses(shrunk), hosts[lost].address]

        watcher.orch("scale", "2")
        assert addresses(watcher.wait_for_steps(2, grown["view"]["number"])) == addresses(shrunk)
        (tmp_path / "end").touch()
        assert [job.end() for job in jobs.values()] == [0, 0, 0], watcher.output()
        assert {*re.findall(r"WARNING: (\D+)", watcher.output())} == {"the number of ranks has changed from "}


@THOROUGH
def test_a_job_continues_when_the_commands_of_two_rebooted_hosts_with_coordinators_are_repeated(tmp_path):
    with Hosts("abc") as hosts, contextlib.ExitStack() as stack:
        flags = [RESTARTS, "--nnodes", "3", "--rdzv-backend", "c10d", "--rdzv-endpoint", hosts["a"].address]
        words = [*flags, "--rdzv-conf", "keep_alive_interval=1", DDP, "--until", "end"]
        jobs = {name: stack.enter_context(Command(hosts[name], tmp_path, os.environ | IN_NAMESPACES)) for name in "abc"}
        for job in jobs.values():
            job.begin(*words)
        jobs["c"].wait_for(lambda status: status["survives"] == 1)
        before = jobs["c"].wait_for_steps(3)

        hosts.isolate({"a", "b"})
        for name in "ab":
            lose(hosts, name)
            jobs[name].end()
        hosts.heal()
        jobs["a"].begin(*words)
        jobs["c"].wait_for(lambda status: status["term"] > before["term"] and not status["stale"])
        jobs["b"].begin(*words)
        assert jobs["c"].wait_for_steps(3, before["view"]["number"])["started_at"] == before["started_at"]
        (tmp_path / "end").touch()
        assert [job.end() for job in jobs.values()] == [0, 0, 0], jobs["c"].output()


@pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)")
@THOROUGH
@pytest.mark.parametrize("rank", [0, 1])
def test_with_on_a_spare_takes_the_place_of_a_lost_host(tmp_path, rank):
    with Hosts("abcd") as hosts, Command(hosts["a"], tmp_path) as job:
        known = start_servers([hosts[name] for name in "bcd"], tmp_path)
        options = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
        on = [RESTARTS, "--on", f"ssh:{','.join(hosts[name].address for name in 'bcd')}", *options]
        job.begin(*on, "--nnodes", "2", "--spare-hosts", "1", DDP, "--until", "end", "--interface", "eth0")
        job.wait_for(lambda status: status["survives"] == 1 and (tmp_path / "snapshot.pt").exists())
        before = job.wait_for_steps(2)
        lose(hosts, next(host.name for host in hosts if host.address == addresses(before)[rank]))
        after = job.wait_for_steps(2, before["view"]["number"])
        assert addresses(after)[0] == addresses(before)[1 - rank]
        assert addresses(after)[1] not in addresses(before)
        (tmp_path / "end").touch()
        assert job.end() == 0, job.output()
        assert "it resumed at step" in job.output()
        assert "rank 1 of 2 begins" in job.orch("logs", "w1")


@pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)")
@THOROUGH
def test_with_on_a_host_with_a_broken_gpu_is_replaced(tmp_path):
    with Hosts("abcd") as hosts, Command(hosts["a"], tmp_path) as job:
        known = start_servers([hosts[name] for name in "bcd"], tmp_path)
        options = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
        b, c, d = (hosts[name].address for name in "bcd")
        script = [DDP, "--until", "end", "--interface", "eth0", "--broken", c]
        job.begin("--on", f"ssh:{b},{c},{d}", *options, "--nnodes", "2", "--max-restarts", "1", *script)
        status = job.wait_for(lambda status: status["step"])
        assert (addresses(status), [host["host"] for host in status["set_aside"]]) == ([b, d], [c])
        job.until(lambda: f"{c} is handed back" in job.output())
        (tmp_path / "end").touch()
        assert job.end() == 0, job.output()


def test_a_job_on_two_hosts_continues_when_the_first_one_is_replaced_by_one_with_an_empty_disk(tmp_path):
    with Hosts("ab") as hosts, contextlib.ExitStack() as stack:

        def begin(name, rank, home):
            job = stack.enter_context(Command(hosts[name], tmp_path, os.environ | IN_NAMESPACES | {"ORCH_HOME": home}))
            flags = RESTARTS, "--nnodes", "2", "--node-rank", rank, "--master-addr", hosts["a"].address
            job.begin(*flags, DDP, "--until", "end")
            return job

        first, second = begin("a", "0", "old"), begin("b", "1", "second")
        second.until(lambda: (tmp_path / "snapshot.pt").exists())
        lose(hosts, "a")
        first.end()
        hosts.heal()
        first = begin("a", "0", "new")
        assert addresses(second.wait_for_steps(2, after_view=1)) == [host.address for host in hosts]
        (tmp_path / "end").touch()
        assert (first.end(), second.end()) == (0, 0), second.output()


@THOROUGH
@pytest.mark.skipif(
    shutil.which("slurmctld") is None or shutil.which("munged") is None, reason="Slurm is not installed"
)
def test_on_slurm_a_lost_host_is_replaced_and_the_dashboard_shows_the_steps(tmp_path):
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts("abc") as hosts:
        environment = {**Cluster(hosts, Path(folder)).environment, "GLOO_SOCKET_IFNAME": "eth0"}
        with Command(hosts["a"], tmp_path, environment) as job:
            job.begin(RESTARTS, "--on", "slurm", "--nnodes", "1:2", "--dashboard", DDP, "--until", "end", "--adam")
            before = job.wait_for_steps(2)
            job.until(lambda: (tmp_path / "snapshot.pt").exists())
            lost, kept = (row["host"] for row in before["workers"])
            job.run("scancel", "--full", "--signal=KILL", lost.removeprefix("slurm-"))
            first, second = (row["host"] for row in job.wait_for_steps(2, before["view"]["number"])["workers"])
            assert (first, second == lost) == (kept, False)
            url = re.search(r"dashboard: (http\S+)", job.output())[1].replace("?", "metrics?")
            fetch = f"import urllib.request as u; print(u.build_opener(u.ProxyHandler({{}})).open('{url}').read())"
            job.until(lambda: "orch_step_duration_seconds_count" in job.run(sys.executable, "-c", fetch))
            (tmp_path / "end").touch()
            assert job.end() == 0, job.output()


@THOROUGH
def test_orch_stacks_shows_the_ranks_of_all_hosts(tmp_path):
    with Hosts("ab") as hosts, contextlib.ExitStack() as stack:
        flags = [
            "--nnodes",
            "2",
            "--nproc-per-node",
            "2",
            "--rdzv-backend",
            "c10d",
            "--rdzv-endpoint",
            hosts["a"].address,
        ]
        jobs = []
        for host in hosts:  # with separate folders, only the leader can reach the other host's ranks
            (tmp_path / host.name).mkdir()
            jobs.append(stack.enter_context(Command(host, tmp_path / host.name, os.environ | IN_NAMESPACES)))
            jobs[-1].begin(*flags, DDP, "--until", str(tmp_path / "end"))
        rows = jobs[1].wait_for_steps(4)["workers"]
        groups = json.loads(jobs[1].orch("stacks", "--json"))["groups"]
        shown = {(one["worker"], one["host"], one["pid"]) for group in groups for one in group["processes"]}
        assert shown == {(row["id"], row["host"], row["pid"]) for row in rows}
        assert all(group["at"].startswith("ddp.py:") for group in groups)
        (tmp_path / "end").touch()
        assert [job.end() for job in jobs] == [0, 0]


@THOROUGH
def test_the_coordinators_and_the_store_listen_within_the_range_of_ports(tmp_path):
    (tmp_path / "port.py").write_text("import os; print('the store is at', os.environ['MASTER_PORT'])")
    with Hosts("ab") as hosts, contextlib.ExitStack() as stack:
        flags = ["--nnodes", "2", "--rdzv-backend", "c10d", "--rdzv-endpoint", hosts["a"].address]
        jobs = [stack.enter_context(Command(host, tmp_path, os.environ | IN_NAMESPACES)) for host in hosts]
        for job in jobs:
            job.begin(*flags, "--ports", "7000-7009", "port.py")
        assert [job.end() for job in jobs] == [0, 0], jobs[0].output()
        assert re.search(r"the store is at 700\d$", jobs[0].output(), re.MULTILINE)
    described = [json.loads(file.read_text()) for file in tmp_path.rglob("job.json")]
    assert {one["coordinators"][0]["peer_address"][:-1] for one in described} == {"10.77.0.1:700"}
