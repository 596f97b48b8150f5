"""`orch run` in a pod of a real control plane, handled with the README's commands and under the README's Role."""

import json
import re
import shlex
import shutil

import pytest
import yaml

from control_plane import PROGRAMS, README, ControlPlane, readme
from orch_testing.netns import Hosts, why_not
from tests.support.launched import JOB, Launched, members

OURS = "--selector=app.kubernetes.io/name=orch"

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="Kubernetes is not installed"),
]


def from_readme(beginning):
    [command] = re.findall(rf"^\$ (kubectl {beginning}.*)", README.read_text(), re.MULTILINE)
    return shlex.split(command, comments=True)


def as_user(job, *words):
    """Run a command with the README's Role, and check that nothing was refused."""
    said = job.run("sh", "-c", '"$@" && echo succeeded', "sh", *words)
    assert said.endswith("succeeded\n"), said
    assert "forbidden" not in said
    return said


def write_example(job):
    """Write the README's manifests to job.yaml, with the test's folder in place of the volume."""
    service, command = yaml.safe_load_all(readme("Service"))
    spec = command["spec"]["template"]["spec"]
    container = spec["containers"][0]
    del spec["volumes"], container["volumeMounts"]
    options = ["--on-opt", "image=here", "--on-opt", f"workdir={job.folder}", "--on-opt", "cpu=2", "--workers", "2"]
    container |= {"workingDir": str(job.folder), "args": ["--job", JOB, *options, "train.py", "100000"]}
    (job.folder / "job.yaml").write_text(yaml.safe_dump_all([service, command]))


def test_workers_outlive_an_eviction_of_the_command_and_end_with_its_job(tmp_path, tmp_path_factory):
    with (
        Hosts("abcd") as hosts,
        ControlPlane(hosts, tmp_path_factory.mktemp("kubernetes")) as cluster,
        Launched(hosts["a"], tmp_path, cluster.environment) as job,
    ):

        def commands():
            return cluster.kubectl("get", "pods", "--selector=job-name=vision", "--output=name").split()

        write_example(job)
        as_user(job, *from_readme("apply"))
        before = job.wait_for(lambda now: len(members(now)) == 2 and now["step"])
        assert "2 workers on kubernetes" in as_user(job, *(word for word in from_readme("logs") if word != "-f"))
        as_user(job, "kubectl", "auth", "can-i", "create", "pods", "--subresource=exec")  # this kubelet cannot exec

        [evicted] = (name.removeprefix("pod/") for name in commands())
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": evicted}})
        cluster.kubectl("create", f"--raw=/api/v1/namespaces/default/pods/{evicted}/eviction", "-f-", text=eviction)
        job.until(lambda: (found := commands()) and f"pod/{evicted}" not in found)
        job.until(lambda: "continues, with the options" in job.run("kubectl", "logs", "job/vision"))
        after = job.wait_for(lambda now: now["manager"] == "submitter" and now["step"] > before["step"])
        assert (after["started_at"], after["view"]["number"]) == (before["started_at"], before["view"]["number"])

        as_user(job, *from_readme("delete -f"))
        job.until(
            lambda: "No resources found" in cluster.kubectl("get", "jobs,pods,secrets,services", "-l", "!provider")
        )
        summary = json.loads((tmp_path / ".orch" / JOB / "summary.json").read_text())
        assert summary["status"] == "interrupted"
        assert f"saved: step {summary['steps']}\n" in job.orch("status")

        cluster.kubectl("create", "secret", "generic", "left")
        cluster.kubectl("label", "secret", "left", OURS.removeprefix("--selector="))
        assert '"left" deleted' in as_user(job, *from_readme("delete jobs"))
