"""Tests of the Kubernetes launcher with a fake kubectl, which records its arguments and answers from files."""

import json
import os
import shutil
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_kubernetes import launcher as module
from orch_launch_kubernetes.launcher import Kubernetes
from orch_launch_kubernetes.plugin import orch_make_launcher

TOKEN = "0123456789abcdef0123456789abcdef"
KUBECTL = """#!/bin/sh
cd {folder}
echo "$*" >>typed
[ ! -e refusal ] || {{ cat refusal >&2; exit 1; }}
case "$*" in
*apply*) cat >applied;;
*"get jobs,pods"*) cat objects;;
*"get events"*) cat events;;
*"get nodes"*) echo 10.0.0.7 10.0.0.8;;
*logs*) cat log;;
esac
"""

Object = dict[str, Any]


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "bin").mkdir()
        program = folder / "bin" / "kubectl"
        program.write_text(KUBECTL.format(folder=folder))
        program.chmod(program.stat().st_mode | stat.S_IXUSR)
        (folder / "token").write_text(f"{TOKEN}\n")
        (folder / "agents").mkdir()
        (folder / "log").touch()
        self.has()
        environment = {"ORCH_HOME": "/here", "OTEL_EXPORTER_OTLP_HEADERS": "key=secret"}
        self.command = AgentCommand(
            "My_Job", "/here/python", ("--join", "a:1"), "/here", folder / "token", folder / "agents", environment
        )

    def make(self, **options: str) -> Kubernetes:
        return orch_make_launcher("", {"image": "mine", **options}, self.command)

    def has(self, *objects: Object) -> None:
        """Set the objects that the fake cluster reports."""
        (self.folder / "objects").write_text(json.dumps({"items": objects}))

    def typed(self) -> list[str]:
        return (self.folder / "typed").read_text().splitlines()

    def applied(self) -> list[Object]:
        items: list[Object] = json.loads((self.folder / "applied").read_text())["items"]
        return items


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setattr(module, "ASK_S", 0.0)
    return Site(tmp_path)


def job(name: str, **status: object) -> Object:
    return {"kind": "Job", "metadata": {"name": name}, "status": status}


def pod(name: str, phase: str, state: Mapping[str, object] | None = None, **more: Any) -> Object:
    container = {"name": "orch", "image": "mine", "state": state or {}}
    metadata = {"name": f"{name}-x7k2p", "labels": {"job-name": name}, **more.pop("metadata", {})}
    status = {"phase": phase, "containerStatuses": [container] if state else [], **more}
    return {"kind": "Pod", "metadata": metadata, "spec": {"nodeName": "n1"}, "status": status}


def test_each_agent_is_a_job_with_one_pod_and_only_a_secret_has_the_token(site: Site) -> None:
    kubernetes = site.make(**{"nvidia.com/gpu": "4", "context": "lab", "memory": "8Gi", "volume": "data:/data"})
    assert kubernetes.room(16) == 4
    kubernetes.start(2, 4)
    secret, one, other = site.applied()
    assert secret["stringData"] == {"token": TOKEN, "OTEL_EXPORTER_OTLP_HEADERS": "key=secret"}
    assert TOKEN not in json.dumps([one, other]) + "".join(site.typed())
    assert site.typed() == ["--context=lab apply --server-side --field-manager=orch --filename=-"]
    assert one["metadata"]["name"] != other["metadata"]["name"]
    assert one["spec"]["backoffLimit"] == 0

    spec = one["spec"]["template"]["spec"]
    container = spec["containers"][0]
    agent = f"python3 -m orch_core.cli.main agent --name {one['metadata']['name']} --workers 4 --join a:1"
    assert " ".join(container["command"]) == f"{agent} --token-file /run/orch/token"
    assert container["resources"] == {
        "requests": {"cpu": "4"},
        "limits": {"nvidia.com/gpu": "4", "memory": "8Gi"},
    }
    assert [one["name"] for one in container["env"]] == ["OTEL_EXPORTER_OTLP_HEADERS"]
    assert {one["mountPath"] for one in container["volumeMounts"]} == {"/data", "/run/orch"}
    assert spec["restartPolicy"] == "Never"


def test_what_would_be_applied_is_shown(site: Site) -> None:
    (site.folder / "token").unlink()
    shown = json.loads(site.make(namespace="lab").preview(2, 1))
    assert [item["kind"] for item in shown["items"]] == ["Secret", "Job", "Job"]
    assert {item["metadata"]["namespace"] for item in shown["items"]} == {"lab"}
    assert shown["items"][0]["stringData"] == {
        "token": "TOKEN",
        "OTEL_EXPORTER_OTLP_HEADERS": "OTEL_EXPORTER_OTLP_HEADERS",
    }
    assert not (site.folder / "typed").exists()


def test_agents_wait_run_and_end(site: Site) -> None:
    kubernetes = site.make()
    site.has(job("a"), job("b"), pod("b", "Pending"), job("c"), pod("c", "Running"), pod("d", "Running"))
    waits, runs = AgentState.PENDING, AgentState.RUNNING
    assert kubernetes.agents() == {"a": waits, "b": waits, "c": runs, "d": runs}, "d has no Job any more, but it leaves"
    site.has(job("a"), job("b"), pod("b", "Running"), job("c"), pod("c", "Succeeded"))
    assert kubernetes.agents() == {"a": waits, "b": runs}
    assert site.typed()[-1] == "delete jobs c --ignore-not-found --wait=false"
    kubernetes.stop("b")
    assert site.typed()[-1] == "delete jobs b --ignore-not-found --wait=false"
    kubernetes.close()
    assert [line.split()[1] for line in site.typed()[-2:]] == ["jobs", "secrets"]
    assert kubernetes.is_dead("my-job-0123ab")
    assert not kubernetes.is_dead("my-laptop")


@pytest.mark.parametrize(
    ("found", "said"),
    [
        (
            pod("a", "Pending", {"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}}),
            "the image mine cannot be pulled (no such tag): check its name, and whether it needs --on-opt "
            "pull-secret=NAME",
        ),
        (
            pod("a", "Pending", {"waiting": {"reason": "CreateContainerConfigError", "message": "no user"}}),
            "its container cannot start: no user",
        ),
        (pod("a", "Pending", metadata={"deletionTimestamp": "now"}), "its host n1 is lost, or its pod was deleted"),
        (
            pod("a", "Failed", reason="Evicted", message="The node was low on memory."),
            "Evicted: The node was low on memory",
        ),
        (pod("a", "Failed", {"terminated": {"reason": "OOMKilled"}}), "its container has ended: OOMKilled"),
        (pod("a", "Failed", {"terminated": {"reason": "Error"}}), "bye"),
        (job("a", conditions=[{"type": "Failed"}]), "its pod was deleted"),
    ],
)
def test_an_agent_that_has_ended_says_why(site: Site, found: Object, said: str) -> None:
    (site.folder / "log").write_text("2026-01-01T10:00:00Z orch: bye.\n")
    site.has(found)
    assert not site.make().agents()
    output = (site.folder / "agents" / "a.out").read_text()
    assert output.endswith(f"orch: {said}.\n")


def test_each_line_of_an_agent_comes_once_although_connections_break(site: Site) -> None:
    log, output = site.folder / "log", site.folder / "agents" / "a.out"
    log.write_text(
        "2026-01-01T10:00:00.5Z w0 | one\nfailed to watch the file\n2026-01-01T11:00:00.500000001+01:00 w0 | two\n"
    )
    site.has(pod("a", "Running"))
    first = site.make()
    first.agents()
    first._logs["a"]._thread.join()
    assert output.read_text() == "w0 | one\nw0 | two\n"

    with log.open("a") as lines:
        lines.write("2026-01-01T10:00:00.500000002Z w0 | three\n")
    site.has(pod("a", "Succeeded"))
    again = site.make()  # as if the first one had been killed
    assert not again.agents()
    assert output.read_text() == "w0 | one\nw0 | two\nw0 | three\n"
    assert "--since-time=2026-01-01T10:00:00Z" in next(line for line in reversed(site.typed()) if "logs" in line)
    first.close()


def test_people_hear_why_no_host_takes_an_agent(site: Site) -> None:
    kubernetes = site.make()
    full = {"type": "PodScheduled", "message": "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes"}
    site.has(pod("a", "Pending", conditions=[full]))
    kubernetes.agents()
    assert kubernetes.why_pending() == "0/3 nodes are available: 3 Insufficient cpu"

    site.has(job("a"))
    kubernetes.agents()
    events = [
        {"involvedObject": {"name": name}, "message": text, "metadata": {"creationTimestamp": at}}
        for name, text, at in [
            ("a", "exceeded quota", "2026-01-01T10:00:01Z"),
            ("a", "old", "2026-01-01T10:00:00Z"),
            ("other", "ill", "2026-01-01T10:00:02Z"),
        ]
    ]
    (site.folder / "events").write_text(json.dumps({"items": events}))
    assert kubernetes.why_pending() == "exceeded quota"
    (site.folder / "events").write_text('{"items": []}')
    assert kubernetes.why_pending() == ""
    site.has(pod("a", "Pending"))
    kubernetes.agents()
    assert "is being pulled" in kubernetes.why_pending()


@pytest.mark.parametrize(
    ("refusal", "kind", "said"),
    [
        ("Unable to connect to the server: dial tcp: i/o timeout", Unreachable, "the cluster does not answer kubectl"),
        (
            'E1223 08:48:03.1 1 memcache.go:265] "Unhandled"\nThe connection to the server a:8080 was refused',
            Unreachable,
            r"kubectl \(The connection to the server a:8080 was refused\): choose another with --on-opt context=NAME",
        ),
        ("error: You must be logged in to the server (Unauthorized)", ConfigurationError, "log in"),
        (
            'Error from server (Forbidden): secrets is forbidden: User "me" cannot create resource "secrets"',
            ConfigurationError,
            r"you lack a permission in the cluster \(secrets is forbidden",
        ),
        ("error: context was not found", ConfigurationError, "^kubectl says: context was not found$"),
    ],
)
def test_what_kubectl_refuses_is_one_sentence(site: Site, refusal: str, kind: type[OrchError], said: str) -> None:
    (site.folder / "refusal").write_text(refusal)
    with pytest.raises(kind, match=said):
        site.make().start(1, 1)
    assert site.make().neighbour() == ""


@pytest.mark.parametrize(
    ("target", "options", "said"),
    [
        ("lab", {}, "context=lab"),
        ("", {}, "--on-opt image=NAME"),
        ("", {"img": "x"}, "--on-opt img is not known: use image, namespace,"),
        ("", {"image": ""}, "it should be image=NAME"),
        ("", {"image": "x", "volume": "data"}, "CLAIM:/PATH"),
    ],
)
def test_wrong_options_are_refused(site: Site, target: str, options: Mapping[str, str], said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        orch_make_launcher(target, options, site.command)


def test_kubectl_is_needed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ConfigurationError, match="not installed here"):
        site.make()


def test_an_address_of_the_cluster_shows_the_way_to_it(site: Site) -> None:
    assert site.make().neighbour() == "10.0.0.7"


@pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed (conda-forge: kubernetes-client)")
def test_a_template_has_the_last_word(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`kubectl patch --local` merges it, and asks no cluster."""
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    template = tmp_path / "pod.yaml"
    template.write_text("""
metadata: {annotations: {team: vision}}
spec:
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  containers: [{name: orch, image: theirs, resources: {requests: {cpu: 500m}}}]
""")
    options = {"template": str(template), "volume": "data:/data"}
    command = AgentCommand("job", "python", (), "/", tmp_path / "token", tmp_path)
    made = json.loads(orch_make_launcher("", options, command).preview(1, 2))["items"][1]["spec"]["template"]
    assert made["metadata"]["annotations"] == {"team": "vision"}
    assert made["spec"]["tolerations"] == [{"key": "nvidia.com/gpu", "operator": "Exists"}]
    container = made["spec"]["containers"][0]
    assert (container["image"], container["resources"]["requests"]) == ("theirs", {"cpu": "500m"})
    assert {one["mountPath"] for one in container["volumeMounts"]} == {"/data", "/run/orch"}

    template.write_text("spec: [")
    with pytest.raises(ConfigurationError, match="kubectl says"):
        orch_make_launcher("", options, command)
