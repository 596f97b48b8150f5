"""`orch run --on ray` with a real Ray."""

import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_core.contracts.launch import AgentCommand
from orch_launch_ray.plugin import orch_make_launcher
from orch_testing.netns import Hosts, why_not
from ray_cluster import RayCluster, private_home, runs_an_agent
from tests.support import lost_hosts
from tests.support.launched import Launched, members

HAS_RAY = importlib.util.find_spec("ray") is not None

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.thorough,
    pytest.mark.timeout(900),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(not HAS_RAY, reason="Ray is not installed: `make install-all-tools` installs it"),
]

SEES = 'import os; print("sees GPU", os.environ["CUDA_VISIBLE_DEVICES"], "with threads", os.environ["OMP_NUM_THREADS"])'
ACTORS = "import ray; ray.init(log_to_driver=False); print('actors:', ray.util.list_named_actors(all_namespaces=True))"
#: What Ray's head node does at its start, with the requests replaced.
ASKS_CLOUDS = """
import os
from ray._common.usage import usage_lib
usage_lib.get_cloud_from_metadata_requests = lambda: "asked"
print(usage_lib.get_cluster_config_to_report(os.path.expanduser("~/ray_bootstrap_config.yaml")).cloud_provider)
"""
GROUPS = """
import ray
ray.init(log_to_driver=False)
print([one["state"] for one in ray.util.placement_group_table().values()], ray.available_resources().get("GPU"))
"""
RELEASED = """
import time, ray
ray.init(log_to_driver=False)
def actors():
    return [one["name"] for one in ray.util.list_named_actors(all_namespaces=True)]
while actors() != ["store"] or ray.available_resources().get("CPU") != ray.cluster_resources()["CPU"]:
    time.sleep(0.2)
[store] = ray.util.list_named_actors(all_namespaces=True)
ray.kill(ray.get_actor(**store), no_restart=False)  # Ray restarts it, as after a crash
print("only the store is left")
"""


@pytest.fixture
def cluster() -> Iterator[tuple[Hosts, RayCluster]]:
    with tempfile.TemporaryDirectory(prefix="ray-") as folder, Hosts(("a", "b", "c")) as hosts:
        yield hosts, RayCluster(hosts, Path(folder))


def test_ray_does_not_ask_for_cloud_metadata_with_the_home_of_the_tests(tmp_path: Path) -> None:
    program = [sys.executable, "-c", ASKS_CLOUDS]
    for home, expected in ((tmp_path, "asked"), (private_home(tmp_path), "local")):
        assert subprocess.check_output(program, env=os.environ | {"HOME": str(home)}, text=True).strip() == expected


@pytest.mark.proves("launch_ray")
def test_a_job_on_a_cluster(cluster: tuple[Hosts, RayCluster], tmp_path: Path) -> None:
    hosts, ray = cluster
    on = ("--on", "ray", "--on-opt", "num_gpus=1", "--on-opt", "num_cpus=2")  # a node has no more
    with Launched(hosts["a"], tmp_path, ray.environment) as job:
        script = tmp_path / "train.py"
        script.write_text(f"{SEES}\n{script.read_text()}")
        job.start("--workers", "2", *on)
        begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])

        lost = next(host for host in (hosts["b"], hosts["c"]) if runs_an_agent(host))
        hosts.isolate({lost.name})
        job.wait_for(lambda status: len(members(status)) == 1)
        whole = job.wait_for(lambda status: len(members(status)) == 2)
        assert {worker["host"] for worker in whole["workers"]} - {worker["host"] for worker in begun["workers"]}

        assert job.signal(signal.SIGKILL) < 0
        os.kill(job.agent_pid(), signal.SIGKILL)
        job.start("--workers", "2", *on)
        job.wait_for(lambda _: "job far continues, with the options" in job.output())
        found = job.wait_for(
            lambda status: status["views"] and len(members(status)) == 2 and status["step"] > whole["step"]
        )
        assert found["views"] == whole["views"], "the workers have trained on"

        job.orch("scale", "1")
        job.wait_for(lambda status: len(members(status)) == 1)
        assert "ends after its current step" in job.orch("stop")
        assert job.end() == 0
        said = {line.partition(" | ")[2] for line in job.orch("logs").splitlines()}
        assert "hello" in said
        assert said & {"sees GPU 0 with threads 1", "sees GPU 1 with threads 1"}, "one of the node's two GPUs"
        assert "actors: []" in job.run(sys.executable, "-c", ACTORS)

        job.start("--workers", "1", "--resume", *on)
        job.wait_for(lambda status: status["status"] == "running" and status["step"] >= found["step"])
        assert job.signal(signal.SIGINT) == 130
        assert "actors: []" in job.run(sys.executable, "-c", ACTORS)


def test_a_group_gets_all_its_nodes_or_none_and_its_agents_are_replaced_one_by_one(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "agent").write_text("#!/bin/sh\necho $ORCH_MACHINE\nexec sleep 600\n")
    (tmp_path / "agent").chmod(0o755)
    (tmp_path / "token").write_text("0123")
    command = AgentCommand("job", str(tmp_path / "agent"), ("--join", "a:1"), "/", tmp_path / "token", tmp_path)

    def scenario() -> None:
        ray = orch_make_launcher("", {"num_gpus": "2"}, command)

        def running() -> dict[str, str]:
            """Return the agent on each node."""
            paths = [tmp_path / f"{name}.out" for name in ray.agents()]
            return {path.read_text().strip(): path.stem for path in paths if path.exists() and path.read_text()}

        b, c = hosts["b"].address, hosts["c"].address
        ray.exclude([b])
        ray.start(1, 2)
        job.until(lambda: [*running()] == [c])
        ray.exclude([])
        ray.start_group(2, 2)
        assert "['PENDING'] 2" in job.run(sys.executable, "-c", GROUPS), "the free node stays free"
        assert sorted(ray.agents().values()) == ["pending", "pending", "running"]

        ray.stop(running()[c])
        job.until(lambda: {*running()} == {b, c})
        first = running()
        ray.stop(first[b])
        job.until(lambda: ray.agents().keys() == {first[c]})
        ray.start(1, 2)  # only the group has free GPUs
        job.until(lambda: {*running()} == {b, c})
        assert running()[c] == first[c]

        for name in running().values():
            ray.stop(name)
        job.until(lambda: "['REMOVED'] 4" in job.run(sys.executable, "-c", GROUPS))

        ray.exclude([hosts["a"].address])
        ray.start_group(2, 2)
        job.until(lambda: {*running()} == {b, c})
        ray.close()
        job.until(lambda: "['REMOVED', 'REMOVED'] 4" in job.run(sys.executable, "-c", GROUPS))

    with tempfile.TemporaryDirectory(prefix="ray-") as folder, Hosts("abc") as hosts:
        for name, value in RayCluster(hosts, Path(folder), without_room="a").environment.items():
            monkeypatch.setenv(name, value)
        with Launched(hosts["a"], tmp_path) as job:
            (tmp_path / "out").touch()
            hosts["a"].call(scenario)


def test_a_job_that_ends_unattended_releases_its_nodes_and_keeps_their_output(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="ray-") as folder, Hosts("abcd") as hosts:
        ray = RayCluster(hosts, Path(folder), without_room="a")
        with Launched(hosts["a"], tmp_path, ray.environment) as job:
            lost_hosts.submit(job, "--on", "ray", "--on-opt", "num_cpus=2", "--spare-hosts", "1")  # the spare waits
            os.kill(job.agent_pid(), signal.SIGTERM)
            job.wait_for(lambda status: status["manager"] not in (None, "submitter"))
            assert job.run(sys.executable, "-c", ACTORS).count("'name': 'ray-") == 4

            (tmp_path / "enough").touch()
            assert "only the store is left" in job.run(sys.executable, "-c", RELEASED)
            assert json.loads(job.orch("status", "--json"))["summary"]["status"] == "finished"
            printed = [line.rpartition(" | ")[2] for line in job.orch("logs").splitlines()]
            assert (printed.count("hello"), printed.count("goodbye")) == (3, 3)
            assert "actors: []" in job.run(sys.executable, "-c", ACTORS)


@pytest.mark.clock
def test_a_job_survives_the_loss_of_its_submitting_host_its_leader_and_a_worker(tmp_path: Path) -> None:
    """A node has room for two agents, so the three coordinators depend on the launcher spreading them."""
    with tempfile.TemporaryDirectory(prefix="ray-") as folder, Hosts("zabcdef") as hosts:
        ray = RayCluster(hosts, Path(folder), without_room="za")
        with Launched(hosts["a"], tmp_path, ray.environment) as job:
            lost_hosts.submit(job, "--on", "ray")
            assert sum(runs_an_agent(hosts[name]) for name in "bcdef") == lost_hosts.WORKERS
            lost_hosts.lose_three_hosts(job, hosts, hosts["a"], hosts["z"])
            assert "actors: []" in job.run(sys.executable, "-c", ACTORS)
            assert not [*Path(folder).glob("orch-*")], "the store's folder"
