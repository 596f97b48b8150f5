"""Tests of the Ray launcher with a fake Ray package, which starts agents locally."""

import json
import os
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_ray.driver import connected
from orch_launch_ray.plugin import orch_make_launcher

FAKE = Path(__file__).parent / "fake"
TOKEN = "0123456789abcdef"
AGENT = """#!/bin/sh
echo "$ORCH_TOKEN $FLAVOUR gpus=$CUDA_VISIBLE_DEVICES $*"
trap 'echo left; exit' TERM
while [ ! -e {folder}/over ]; do sleep 0.02; done
echo over
"""


class Site:
    """A fake cluster with 4 CPUs and 2 GPUs, and a fake agent that prints its inputs and exits on request."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "agents").mkdir()
        (folder / "token").write_text(f"{TOKEN}\n")
        agent = folder / "agent"
        agent.write_text(AGENT.format(folder=folder))
        agent.chmod(0o755)
        environment = {"FLAVOUR": "sweet & sour"}
        options = ("--join", "a:1")
        self.command = AgentCommand(
            "job", str(agent), options, str(folder), folder / "token", folder / "agents", environment
        )

    def made(self) -> list[tuple[dict[str, object], list[object]]]:
        """Return the options and arguments of each actor that was created."""
        return [json.loads(line) for line in (self.folder / "made").read_text().splitlines()]

    def output(self, agent: str) -> str:
        return (self.folder / "agents" / f"{agent}.out").read_text()


def until(truth: Callable[[], object]) -> None:
    deadline = time.monotonic() + 20
    while not truth():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("PYTHONPATH", f"{FAKE}:{os.environ.get('PYTHONPATH', '')}")
    monkeypatch.syspath_prepend(FAKE)
    monkeypatch.setenv("FAKE_RAY", str(tmp_path))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    yield Site(tmp_path)
    (tmp_path / "over").touch()
    if connected.cache_info().currsize:
        connected("auto").close()
    connected.cache_clear()


def test_each_agent_is_an_actor_that_only_orch_starts_again(site: Site) -> None:
    ray = orch_make_launcher("", {"num_gpus": "2", "resources": '{"disk": 1}', "wait": "yes"}, site.command)
    assert ray.neighbour() == "10.0.0.2", "another host than this one"
    assert ray.room(8) == 2
    ray.start(1, 2)
    [(options, arguments)] = site.made()
    assert options["lifetime"] == "detached"
    assert options["max_restarts"] == 0
    assert (options["num_cpus"], options["num_gpus"], options["resources"]) == (2, 2, {"disk": 1})
    assert "FLAVOUR" not in json.dumps(arguments)
    assert TOKEN not in json.dumps([options, arguments]), "Ray shows these to everybody"


def test_what_an_agent_prints_comes_here(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start(2, 1)
    one, other = ray.agents()
    until(lambda: ray.agents() == dict.fromkeys((one, other), AgentState.RUNNING) and site.output(one))
    said = f"-m orch_core.cli.main agent --name {one} --workers 1 --join a:1"
    assert site.output(one) == f"{TOKEN} sweet & sour gpus= {said}\n", "it has no GPU, so it sees none"
    ray.stop(one)
    until(lambda: [*ray.agents()] == [other])
    assert site.output(one).endswith("left\n")
    assert ray.is_dead(one)
    ray.close()


def test_agents_are_found_again_and_one_that_waits_for_a_node_need_not_come(site: Site) -> None:
    orch_make_launcher("", {}, site.command).start(2, 3)
    again = orch_make_launcher("", {}, site.command)
    one, other = again.agents()
    assert again.agents() == {one: AgentState.RUNNING, other: AgentState.PENDING}
    again.stop(other)
    assert [*again.agents()] == [one]
    until(lambda: again.agents() and site.output(one))
    assert site.output(one).count("--join") == 1, "it has not been started twice"


def test_a_lost_node_says_why(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start(1, 1)
    [lost] = ray.agents()
    (site.folder / "lost").touch()
    until(lambda: not ray.agents())
    assert site.output(lost).endswith("Ray says: The actor died because its node has died.\n")
    assert not ray.is_dead(lost), "its workers may train on for a while"
    monkeypatch.setattr("orch_launch_ray.launcher.LOST_S", 0.0)
    assert ray.is_dead(lost)
    assert not ray.is_dead("another")


def test_a_folder_that_a_node_lacks_is_named(site: Site) -> None:
    ray = orch_make_launcher("", {}, replace(site.command, directory="/nowhere"))
    ray.start(1, 1)
    until(lambda: not ray.agents())
    [output] = site.command.outputs.iterdir()
    assert "has no /nowhere" in output.read_text()


def test_a_process_of_rays_that_has_ended_is_started_again(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    assert ray.agents() == {}
    process = connected("auto")._process
    assert process is not None
    process.kill()
    process.wait()
    assert ray.agents() == {}
    ray.start(1, 1)


def test_people_hear_of_a_cluster_that_has_gone(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ray = orch_make_launcher("", {}, site.command)
    assert ray.agents() == {}
    connected("auto").close()
    monkeypatch.setenv("FAKE_RAY_SAYS", "no")
    with pytest.raises(ConfigurationError):
        ray.agents()
    monkeypatch.setattr("orch_launch_ray.launcher.SILENT_S", 0.0)
    assert ray.agents() == {}
    with pytest.raises(ConfigurationError, match="Ray says"):
        ray.start(1, 1)


def test_what_no_node_has_is_refused_unless_the_cluster_grows(site: Site) -> None:
    with pytest.raises(ConfigurationError, match="no node of this Ray cluster has CPU=1, GPU=3: ask for less"):
        orch_make_launcher("", {"num_gpus": "3"}, site.command).start(1, 1)
    growing = orch_make_launcher("", {"num_cpus": "5", "wait": "yes"}, site.command)
    growing.start(1, 1)
    assert [*growing.agents().values()] == [AgentState.PENDING]


def test_what_would_be_started_is_shown(site: Site) -> None:
    shown = orch_make_launcher("", {"num_gpus": "2"}, site.command).preview(2, 2).splitlines()
    assert len(shown) == 2
    assert shown[1].startswith(f"an actor with CPU=2, GPU=2: {site.command.python} -m orch_core.cli.main agent")


@pytest.mark.parametrize(
    ("target", "options", "sentence"),
    [
        ("10.0.0.1:6379", {}, "choose a cluster with --on-opt address=10.0.0.1:6379"),
        ("", {"num_gpu": "1"}, "has no option 'num_gpu'; did you mean num-gpus"),
        ("", {"num_cpus": "-1"}, "num_cpus must be at least 0"),
        ("", {"resources": "disk=1"}, "resources should look like"),
        ("", {"address": "head"}, "is not an address"),
        ("", {"address": "ray://head:10001"}, "Ray Client"),
    ],
)
def test_mistakes_are_one_sentence(site: Site, target: str, options: dict[str, str], sentence: str) -> None:
    with pytest.raises(ConfigurationError, match=sentence):
        orch_make_launcher(target, options, site.command)


def test_a_cluster_that_does_not_answer_is_named_at_once(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    with pytest.raises(ConfigurationError, match=f"no Ray cluster answers at {address}"):
        orch_make_launcher("", {"address": address}, site.command)


@pytest.mark.parametrize(
    ("said", "sentence"),
    [
        ("Version mismatch: the cluster has\n    Ray: 1.0", "Ray says: Version mismatch: the cluster has Ray: 1.0"),
        ("Failed to connect to Ray cluster at 10.0.0.1:6379", "this host is in no Ray cluster: type the command on"),
    ],
)
def test_a_refusal_is_one_sentence(site: Site, monkeypatch: pytest.MonkeyPatch, said: str, sentence: str) -> None:
    monkeypatch.setenv("FAKE_RAY_SAYS", said)
    with pytest.raises(ConfigurationError, match=sentence):
        orch_make_launcher("", {}, site.command)


def test_ray_is_needed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ConfigurationError, match="needs Ray here, in the cluster's version"):
        orch_make_launcher("", {}, site.command)
