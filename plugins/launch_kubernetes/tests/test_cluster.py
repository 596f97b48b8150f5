"""`orch run --on kubernetes` with a real control plane."""

import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from control_plane import PROGRAMS, ControlPlane, readme
from kubelet import NO_IMAGE
from orch_core.testing.live import HANG_S, POLL_S
from orch_core.testing.netns import Hosts, why_not
from tests.support.launched import Launched, members

MISSING = [program for program in PROGRAMS if shutil.which(program) is None]

pytestmark = [
    pytest.mark.live,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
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
    job.start("--workers", "2", *on)
    found = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
    assert found["views"] == whole["views"], "the workers have trained on"

    job.orch("scale", "1")
    job.wait_for(lambda status: len(members(status)) == 1)
    assert job.signal(signal.SIGINT) == 130
    assert {"w0.1 | hello", "w1.1 | hello"} <= {*job.orch("logs").splitlines()}
    assert "No resources found" in cluster.kubectl("get", "jobs,secrets", "--selector=app.kubernetes.io/name=orch")

    job.start("--workers", "1", "--resume", *on)
    resumed = job.wait_for(lambda status: status["status"] == "running" and status["step"])
    assert resumed["step"] >= found["step"]
    assert "ends after its current step" in job.orch("stop")
    assert job.end() == 0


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
    deadline = time.monotonic() + HANG_S
    while not log.exists():
        assert time.monotonic() < deadline, cluster.kubectl("get", "pods", "--output=wide")
        time.sleep(POLL_S)
    lost = hosts[cluster.host_of("vision")]
    hosts.isolate({lost.name})
    for process in lost.pids():
        os.kill(process, signal.SIGKILL)
    cluster.kubectl("wait", "--for=jsonpath={.spec.taints}", f"node/{lost.name}")  # nothing is started there any more
    cluster.kubectl("delete", "pods", "--selector=job-name=vision", "--force")

    cluster.kubectl("wait", "--for=condition=complete", "job/vision", f"--timeout={HANG_S}s")
    summary = json.loads((job.folder / ".orch" / "vision" / "summary.json").read_text())
    assert (summary["steps"], len(summary["views"])) == (600, 1)
