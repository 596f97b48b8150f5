"""Tests of the Ray launcher with a fake Ray package, which starts agents locally."""

import json
import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_ray.helper_client import Driver, connected
from orch_launch_ray.launcher import EXTRA_S
from orch_launch_ray.placement import Node, choose
from orch_launch_ray.plugin import orch_make_launcher
from orch_testing.polling import wait_until
from tests.support.launcher_examples import dry_runs

FAKE = Path(__file__).parent / "fake"
TOKEN = "0123456789abcdef"
AGENT = """#!/bin/sh
trap 'echo left; exit' TERM
echo "$ORCH_TOKEN $FLAVOUR gpus=$CUDA_VISIBLE_DEVICES $*"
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
        """Return the options and arguments of each actor that was created. The first is the store."""
        return [json.loads(line) for line in (self.folder / "made").read_text().splitlines()]

    def actors(self) -> list[str]:
        """Return the names of the actors that existed when a launcher last asked."""
        return json.loads((self.folder / "actors").read_text())

    def elsewhere(self) -> AgentCommand:
        """Return the command as a launcher on a worker host has it."""
        (self.folder / "elsewhere").mkdir()
        return replace(self.command, outputs=self.folder / "elsewhere")

    def output(self, agent: str) -> str:
        path = self.folder / "agents" / f"{agent}.out"
        return path.read_text() if path.exists() else ""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("PYTHONPATH", f"{FAKE}:{os.environ.get('PYTHONPATH', '')}")
    monkeypatch.syspath_prepend(FAKE)
    monkeypatch.setenv("FAKE_RAY", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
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
    (store, _), (options, arguments) = site.made()
    assert (store["num_cpus"], store["lifetime"]) == (0, "detached")
    assert options["lifetime"] == "detached"
    assert options["max_restarts"] == 0
    assert (options["num_cpus"], options["num_gpus"], options["resources"]) == (2, 2, {"disk": 1})
    assert "FLAVOUR" not in json.dumps(arguments)
    assert TOKEN not in json.dumps(site.made()), "Ray shows these to everybody"


def test_an_actor_has_a_gpu_and_a_processor_for_each_process_of_its_workers(site: Site) -> None:
    command = replace(site.command, procs_per_worker=2)
    ray = orch_make_launcher("", {"num_gpus": "2"}, command)
    assert ray.room(8) == 1
    ray.start(1, 1)
    options, _ = site.made()[1]
    assert (options["num_cpus"], options["num_gpus"]) == (2, 2)
    with pytest.raises(ConfigurationError, match="needs 2 GPUs on each host, but there is only 1"):
        orch_make_launcher("", {"num_gpus": "1"}, command).room(8)


def test_what_an_agent_prints_comes_here(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start(2, 1)
    one, other = ray.agents()
    wait_until(lambda: ray.agents() == dict.fromkeys((one, other), AgentState.RUNNING) and site.output(one))
    said = f"-Pm orch_core.cli.main agent --name {one} --workers 1 --join a:1"
    assert site.output(one) == f"{TOKEN} sweet & sour gpus= {said}\n", "it has no GPU, so it sees none"
    ray.stop(one)
    wait_until(lambda: [*ray.agents()] == [other])
    assert site.output(one).endswith("left\n")
    assert ray.is_dead(one)
    wait_until(lambda: ray.agents() and site.output(other))
    ray.close()
    assert site.output(other).endswith("left\n")
    assert not [*site.folder.glob("orch-job-*")], "the store's folder, which holds the token"


def test_an_agent_has_the_named_variables_and_a_prefix_from_the_path(site: Site, monkeypatch) -> None:
    monkeypatch.setenv("FLAVOUR", "bitter")
    prefix = ("sh", "-c", 'echo "$0 $1"; shift; exec "$@"', "--join", "of-the-prefix")
    ray = orch_make_launcher("", {"env": "FLAV*"}, replace(site.command, environment={}, prefix=prefix))
    ray.start(1, 1)
    [name] = ray.agents()
    wait_until(lambda: ray.agents() and site.output(name).count("\n") == 2)
    assert site.output(name).startswith("--join of-the-prefix\n")
    assert site.output(name).endswith(" --join a:1 --relayed=FLAVOUR\n")
    ray.close()


def test_agents_are_found_again_and_one_that_waits_for_a_node_need_not_come(site: Site) -> None:
    orch_make_launcher("", {}, site.command).start(2, 3)
    again = orch_make_launcher("", {}, site.command)
    one, other = (options["name"] for options, _ in site.made()[1:])
    wait_until(lambda: again.agents() == {one: AgentState.RUNNING, other: AgentState.PENDING})
    again.stop(other)
    assert [*again.agents()] == [one]
    wait_until(lambda: again.agents() and site.output(one))
    assert site.output(one).count("--join") == 1, "it has not been started twice"


def test_output_outlives_its_actor_and_is_collected_once(site: Site) -> None:
    (site.folder / "over").touch()
    orch_make_launcher("", {}, site.command).start(1, 1)
    successor = orch_make_launcher("", {}, site.elsewhere())
    successor.take_over()
    wait_until(lambda: not successor.agents() and site.actors() == ["store"])
    [tail] = (site.folder / "elsewhere").iterdir()
    assert tail.read_text().endswith("over\n"), "it explains a failed start"

    (site.command.outputs / tail.name).write_text(TOKEN[:4])
    for _ in range(2):
        orch_make_launcher("", {}, site.command).collect()
        assert site.output(tail.stem) == tail.read_text()


def test_a_pending_agent_starts_without_a_launcher_and_joins_the_current_coordinators(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.coordinators_moved(["b:1"])  # there is no store yet
    ray.start(2, 3)
    one, other = (options["name"] for options, _ in site.made()[1:])
    wait_until(lambda: ray.agents() and site.output(one))
    ray.coordinators_moved(["b:1", "c:1"])
    (site.folder / "over").touch()
    wait_until(lambda: any("over" in path.read_text() for path in site.folder.glob(f"orch-job-*/{other}.out")))
    ray.collect()
    assert "--join a:1\n" in site.output(one)
    assert "--join b:1,c:1\n" in site.output(other)


def test_a_host_of_another_cluster_does_not_take_over(site: Site) -> None:
    with pytest.raises(ConfigurationError, match="not in the Ray cluster that runs the job"):
        orch_make_launcher("", {}, site.elsewhere()).take_over()


def test_an_agent_uses_its_own_cluster_whatever_address_was_typed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORCH_RAY_HEAD", "auto")
    ray = orch_make_launcher("", {"address": "only-on-the-submitting-host"}, site.command)
    assert ray.agents() == {}
    ray.detach()


def test_agents_are_placed_on_different_nodes(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start(1, 1)
    ray.start(2, 1)
    assert [options["scheduling_strategy"] for options, _ in site.made()[1:]] == ["10.0.0.2", "10.0.0.1", "10.0.0.2"]


def test_a_node_that_is_set_aside_gets_no_agent(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.exclude(["10.0.0.2"])
    ray.start(1, 1)
    ray.start_group(2, 1)
    options, selector = site.made()[1][0], {"ray.io/node-id": "!in(10.0.0.2)"}
    assert (options["scheduling_strategy"], options["label_selector"]) == ("10.0.0.1", selector)
    assert json.loads((site.folder / "groups").read_text())[0]["bundle_label_selector"] == [selector] * 2

    ray.exclude(["10.0.0.1"])  # where the fake runs every actor
    ray.start(1, 1)
    name = site.made()[-1][0]["name"]
    wait_until(lambda: name not in ray.agents())
    assert site.output(name) == "Ray has placed this agent on 10.0.0.1, which is set aside\n"


def test_a_replacement_gets_the_vacant_bundle_and_the_group_ends_with_its_last_agent(site: Site) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start_group(2, 1)
    [group] = json.loads((site.folder / "groups").read_text())
    assert (group["bundles"], group["lifetime"]) == ([{"CPU": 1}] * 2, "detached")
    second = site.made()[2][0]["name"]
    ray.stop(second)
    wait_until(lambda: second not in ray.agents())
    ray.exclude(["10.0.0.2"])  # the node of that bundle
    ray.start(1, 1)
    ray.exclude([])
    ray.start(1, 1)
    places = [options["scheduling_strategy"] for options, _ in site.made()[1:]]
    assert places == ["group 0, bundle 0", "group 0, bundle 1", "10.0.0.1", "group 0, bundle 1"]
    (site.folder / "over").touch()
    wait_until(lambda: (site.folder / "groups").read_text() == "[null]")


@pytest.mark.slow
def test_the_examples_of_the_readme_ask_for_a_group_with_all_gpus(site: Site) -> None:
    for shown in (run.stdout for run in dry_runs("ray", site.folder)):
        assert shown.startswith("a placement group with 4 bundles")
        assert shown.count("CPU=96, GPU=8, infiniband=1") == shown.count(" --workers 8 ") == 4


def test_a_shared_node_is_better_than_a_full_one() -> None:
    head, full, used = Node("1", "a", {"CPU": 8}, is_head=True), Node("2", "b", {}), Node("3", "c", {"CPU": 1})
    assert choose([head, full, used], {"CPU": 1, "GPU": 0}, ["c"], "z") == head
    assert choose([head, full, used], {"CPU": 1, "GPU": 0}, ["a", "c"], "z") == used
    assert choose([head, used], {"CPU": 1}, [], "z", ended=["c"] * 2) == used
    assert choose([head, used], {"CPU": 1}, [], "z", ended=["c"] * 3) == head, "no agent can start on the other"
    assert choose([head, full, used], {"CPU": 9}, [], "z") is None


def test_an_agent_is_killed_only_after_its_grace_period(site: Site) -> None:
    ray = orch_make_launcher("", {}, replace(site.command, grace_s=120.0))
    ray.start(1, 1)
    orch_make_launcher("", {}, site.command).start(1, 1)
    assert [arguments[4] for _, arguments in site.made()[1:]] == [120 + EXTRA_S, ray.default_grace_s() + EXTRA_S]


@pytest.mark.parametrize("directory", ["new/folder", "token/impossible"])
def test_an_agent_that_receives_the_script_needs_no_folder(site: Site, directory: str) -> None:
    ray = orch_make_launcher("", {}, replace(site.command, directory=str(site.folder / directory), sends_script=True))
    ray.start(1, 1)
    [name] = ray.agents()
    wait_until(lambda: ray.agents() is not None and site.output(name))
    assert site.output(name).startswith(TOKEN)


def test_a_lost_node_says_why(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ray = orch_make_launcher("", {}, site.command)
    ray.start(1, 1)
    [lost] = ray.agents()
    (site.folder / "lost").touch()
    wait_until(lambda: not ray.agents())
    assert site.output(lost).endswith("Ray says: The actor died because its node has died.\n")
    assert not ray.is_dead(lost), "its workers may train on for a while"
    monkeypatch.setattr("orch_launch_ray.launcher.LOST_S", 0.0)
    assert ray.is_dead(lost)
    assert not ray.is_dead("another")


def test_a_folder_that_a_node_lacks_is_named(site: Site) -> None:
    ray = orch_make_launcher("", {}, replace(site.command, directory="/nowhere"))
    ray.start(1, 1)
    wait_until(lambda: not ray.agents())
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
    assert shown[1].startswith(f"an actor with CPU=2, GPU=2: {site.command.python} -Pm orch_core.cli.main agent")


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


def test_a_known_head_shows_the_way_to_the_cluster_without_a_helper_process(site: Site) -> None:
    driver = Driver("10.0.0.9:6379")
    assert driver.neighbour() == "10.0.0.9"
    assert driver._process is None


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
