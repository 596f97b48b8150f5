"""`orch run --on kubernetes` with a real control plane."""

import json
import os
import re
import shutil
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import yaml

from control_plane import PROGRAMS, ControlPlane, readme
from kubelet import NO_IMAGE
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_kubernetes import launcher
from orch_launch_kubernetes.plugin import orch_make_launcher
from orch_testing.live import HANG_S
from orch_testing.netns import Hosts, why_not
from orch_testing.polling import wait_until
from tests.support import lost_hosts
from tests.support.launched import Launched, members
from tests.support.launcher_examples import examples, section

MISSING = [program for program in PROGRAMS if shutil.which(program) is None]
OURS = "--selector=app.kubernetes.io/name=orch"
POLL_S = 0.5  # each look starts kubectl

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"{', '.join(MISSING)} is not installed (conda-forge: kubernetes-server kubernetes-client etcd)",
    ),
]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(("a", "b", "c", "d")) as found:
        yield found


@pytest.fixture(scope="module")
def cluster(hosts: Hosts, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ControlPlane(hosts, tmp_path_factory.mktemp("kubernetes")) as found:
        yield found


@pytest.fixture
def job(hosts: Hosts, cluster: ControlPlane, tmp_path: Path) -> Iterator[Launched]:
    with Launched(hosts["a"], tmp_path, cluster.environment) as one:
        yield one
    hosts.heal()


@pytest.fixture
def on(job: Launched) -> list[str]:
    return ["--on", "kubernetes", "--on-opt", "image=here", "--on-opt", f"workdir={job.folder}"]


def until(truth: Callable[[], object], describe: Callable[[], object]) -> None:
    wait_until(truth, describe, timeout_s=HANG_S, interval_s=POLL_S)


@pytest.mark.proves("launch_kubernetes")
def test_a_job_on_a_cluster(hosts: Hosts, cluster: ControlPlane, job: Launched, on: list[str]) -> None:
    job.start("--workers", "2", *on)
    begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])

    job.wait_for(lambda _: job.output().count("| hello") == 2)  # what was not fetched is lost with its node
    lost = cluster.host_of(begun["workers"][1]["host"])
    hosts.isolate({lost})
    job.wait_for(lambda status: len(members(status)) == 1)
    whole = job.wait_for(lambda status: len(members(status)) == 2)
    assert lost not in {cluster.host_of(worker["host"]) for worker in whole["workers"]}
    hosts.heal()

    assert job.signal(signal.SIGKILL) < 0
    os.kill(job.agent_pid(), signal.SIGKILL)
    job.start("--workers", "2", *on)
    job.wait_for(lambda _: "job far continues, with the options" in job.output())
    found = job.wait_for(lambda status: status["views"] and len(members(status)) == 2 and status["step"])
    assert found["views"] == whole["views"], "the workers have trained on"

    job.orch("scale", "1")
    job.wait_for(lambda status: len(members(status)) == 1)
    assert job.signal(signal.SIGINT) == 130
    assert {"w0.1 | hello", "w1.1 | hello"} <= {*job.orch("logs").splitlines()}
    assert "No resources found" in cluster.kubectl("get", "jobs,secrets", OURS)

    job.start("--workers", "1", "--resume", *on)
    resumed = job.wait_for(lambda status: status["status"] == "running" and status["step"])
    assert resumed["step"] >= found["step"]
    assert "ends after its current step" in job.orch("stop")
    assert job.end() == 0


def test_kubernetes_accepts_the_examples_of_the_readme(cluster: ControlPlane, job: Launched) -> None:
    (job.folder / "pod.yaml").write_text(re.findall(r"```yaml\n(.*?)```", section("kubernetes"), re.DOTALL)[0])
    for words in examples("kubernetes"):
        shown = job.run(*words)
        [_, made] = json.loads(shown)["items"]
        [container] = made["spec"]["template"]["spec"]["containers"]
        assert (made["spec"]["parallelism"], container["resources"]["limits"]["nvidia.com/gpu"]) == (4, 8)
        assert "--workers 8 " in " ".join(container["args"])
        cluster.kubectl("apply", "--server-side", "--dry-run=server", "--filename=-", text=shown)


def test_the_pods_of_a_group_avoid_an_excluded_node_and_end_one_by_one(
    hosts: Hosts, cluster: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", cluster.environment["KUBECONFIG"])
    monkeypatch.setattr(launcher, "ASK_S", 0.0)
    (tmp_path / "token").write_text("0123")
    script = "trap 'echo left; exit 1' TERM; echo $ORCH_MACHINE $5; while sleep 0.2; do :; done"
    entry_point = {"name": "orch", "command": ["sh", "-c", script]}  # $0 is python3, and $5 the agent's name
    (tmp_path / "pod.yaml").write_text(json.dumps({"spec": {"containers": [entry_point]}}))
    options = {"image": "here", "entrypoint": "keep", "template": str(tmp_path / "pod.yaml")}
    command = AgentCommand("group", "python", ("--join", "a:1"), "/", tmp_path / "token", tmp_path)

    def printed(name: str) -> list[str]:
        path = tmp_path / f"{name}.out"
        return path.read_text().split() if path.exists() else []

    def scenario() -> None:
        kubernetes = orch_make_launcher("", options, command)
        kubernetes.exclude(["b"])
        kubernetes.start_group(3, 1)
        stopped, evicted, last = names = sorted(kubernetes.agents())
        until(lambda: kubernetes.agents() and all(map(printed, names)), kubernetes.agents)
        assert [printed(name)[1] for name in names] == names
        assert {printed(name)[0] for name in names} == {"c", "d"}

        kubernetes.stop(stopped)
        cluster.kubectl("delete", "pods", "--selector=batch.kubernetes.io/job-completion-index=1")
        cluster.kubectl("wait", "--for=jsonpath={.status.failedIndexes}=0,1", f"job/{last.rpartition('-')[0]}")
        assert kubernetes.agents() == {last: AgentState.RUNNING}
        assert (printed(stopped)[2], kubernetes.is_dead(evicted)) == ("left", True)

        kubernetes.stop(last)
        jobs = partial(cluster.kubectl, "get", "jobs", OURS)
        until(lambda: not kubernetes.agents() and "No resources found" in jobs(), jobs)
        kubernetes.close()

    hosts["a"].call(scenario)


def test_a_group_of_pods_trains(job: Launched, on: list[str]) -> None:
    job.start("--workers", "2", "--min-workers", "2", "--coordinators", "1", *on)
    begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
    assert {worker["host"].split("-")[2] for worker in begun["workers"]} == {"0", "1"}
    job.orch("stop")
    assert job.end() == 0, job.output()
    assert job.orch("logs").count("| hello") == 2


def test_a_sent_script_needs_no_volume(job: Launched) -> None:
    job.start("--workers", "1", "--on", "kubernetes", "--on-opt", "image=here", "--send-folder", steps=100)
    assert job.end() == 0, job.output()
    assert "| hello" in job.orch("logs")


def test_a_job_whose_image_is_nowhere_ends(job: Launched, on: list[str]) -> None:
    job.start("--workers", "1", *on, "--on-opt", f"image={NO_IMAGE}")
    assert job.end() == 2
    assert f"the image {NO_IMAGE} cannot be pulled" in job.output()


def test_a_host_with_the_command_itself_is_lost(hosts: Hosts, cluster: ControlPlane, job: Launched) -> None:
    """The command runs in a pod, as the README shows it. The next one finds the workers."""
    service, command = yaml.safe_load_all(readme("Service"))
    spec = command["spec"]["template"]["spec"]
    container = spec["containers"][0]
    del spec["volumes"], container["volumeMounts"]
    container["workingDir"] = str(job.folder)
    options = ["--on-opt", "image=here", "--on-opt", f"workdir={job.folder}", "--workers", "1"]
    container["args"] = [*options, "train.py", "600"]
    for manifest in (service, command):
        cluster.kubectl("apply", "--filename=-", text=json.dumps(manifest))

    log = job.folder / ".orch" / "vision" / "logs" / "w0.1.out"
    until(log.exists, lambda: cluster.kubectl("get", "pods", "--output=wide"))
    lost = hosts[cluster.host_of("vision")]
    hosts.isolate({lost.name})
    for process in lost.pids():
        os.kill(process, signal.SIGKILL)
    cluster.kubectl("wait", "--for=jsonpath={.spec.taints}", f"node/{lost.name}")  # nothing is started there any more
    cluster.kubectl("delete", "pods", "--selector=job-name=vision", "--force")

    cluster.kubectl("wait", "--for=condition=complete", "job/vision", f"--timeout={HANG_S}s")
    summary = json.loads((job.folder / ".orch" / "vision" / "summary.json").read_text())
    assert (summary["steps"], len(summary["views"])) == (600, 1)


def test_a_job_that_ends_unattended_releases_its_pods_and_keeps_their_output(
    cluster: ControlPlane, job: Launched, on: list[str]
) -> None:
    def phases() -> list[str]:
        return cluster.kubectl("get", "pods", OURS, "--output=jsonpath={.items[*].status.phase}").split()

    until(lambda: not phases(), phases)
    lost_hosts.submit(job, *on, "--on-opt", "service-account=orch", "--on-opt", "cpu=2")
    os.kill(job.agent_pid(), signal.SIGTERM)
    job.wait_for(lambda status: status["manager"] not in (None, "submitter"))
    job.orch("scale", "2")
    until(lambda: phases().count("Running") == 2, phases)
    assert len(phases()) == 3, "the pod that was handed back has kept its output"
    job.orch("scale", "4")  # there are three nodes
    job.wait_for(lambda status: len(members(status)) == 3)
    assert "Pending" in phases()

    (job.folder / "enough").touch()
    until(lambda: {*phases()} <= {"Succeeded", "Failed"}, phases)
    assert len(phases()) == 4
    assert json.loads(job.orch("status", "--json"))["summary"]["status"] == "finished"
    printed = [line.rpartition(" | ")[2] for line in job.orch("logs").splitlines()]
    assert (printed.count("hello"), printed.count("goodbye")) == (4, 3)
    assert "No resources found" in cluster.kubectl("get", "jobs,secrets", OURS)


@pytest.mark.clock
def test_a_job_survives_the_loss_of_its_submitting_host_its_leader_and_a_worker(tmp_path: Path) -> None:
    own, template = tmp_path / "kubernetes", tmp_path / "pod.yaml"
    own.mkdir()
    template.write_text("spec: {containers: [{name: orch, image: here}]}")
    options = [f"template={template}", f"workdir={tmp_path}", "service-account=orch", "cpu=2"]
    with (
        Hosts("zabcdef") as hosts,
        ControlPlane([hosts[name] for name in "zbcdef"], own) as cluster,
        Launched(hosts["a"], tmp_path, cluster.environment) as job,
    ):
        lost_hosts.submit(job, "--on", "kubernetes", *(word for option in options for word in ("--on-opt", option)))
        template.unlink()  # pods do not have it
        lost_hosts.lose_three_hosts(job, hosts, hosts["a"], hosts["z"])
        assert "No resources found" in cluster.kubectl("get", "jobs,secrets", OURS)
        hosts.heal()  # only its kubelet can confirm that a lost node's pod has ended
        left = partial(cluster.kubectl, "get", "pods", OURS)
        until(lambda: "No resources found" in left(), left)
