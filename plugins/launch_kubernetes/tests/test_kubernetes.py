"""Tests of the Kubernetes launcher with a fake kubectl, which records its arguments and answers from files."""

import base64
import fcntl
import json
import os
import shutil
import stat
from collections.abc import Mapping
from copy import replace
from pathlib import Path
from typing import Any

import pytest

from orch_checkpoint_local import pod_storage
from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable
from orch_core.contracts.launch import MACHINE, AgentCommand, AgentState
from orch_launch_kubernetes import launcher as module
from orch_launch_kubernetes.launcher import Kubernetes
from orch_launch_kubernetes.manifests import storage_variables
from orch_launch_kubernetes.plugin import orch_make_launcher

TOKEN = "0123456789abcdef0123456789abcdef"
STORAGE = (pod_storage.LIMIT, pod_storage.REQUEST, pod_storage.VOLUMES)
KUBECTL = """#!/bin/sh
cd {folder}
printf '%s\\n' "$*" >>typed
[ ! -e refusal ] || {{ cat refusal >&2; exit 1; }}
case "$*" in
*apply*) cat >applied;;
*"get jobs,pods"*) cat objects;;
*"get events"*) cat events;;
*"patch --local"*) cat merged;;
"patch pod"*) [ ! -e no-patch ];;
*"get nodes"*) echo 10.0.0.7 10.0.0.8;;
*"get secret"*) cat secret;;
*"create --validate"*) cat allowed;;
*logs*) cat log; [ ! -e broken ];;
esac
"""
EXPIRE = '--type=merge --patch={"spec": {"activeDeadlineSeconds": 1}}'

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

    def successor(self, allowed: str = "true " * 7) -> Kubernetes:
        """Start an agent from the submitting host, and return a launcher in a pod, which has not taken over yet."""
        self.make(memory="8Gi").start(1, 1)
        data = {key: base64.b64encode(text.encode()).decode() for key, text in self.applied()[0]["stringData"].items()}
        (self.folder / "secret").write_text(json.dumps({"metadata": {"namespace": "lab"}, "data": data}))
        (self.folder / "allowed").write_text(allowed)
        (self.folder / "typed").unlink()
        options = {"context": "laptop", "template": "/only/on/the/laptop.yaml"}
        return orch_make_launcher("", options, replace(self.command, environment={}, coordinators=lambda: ["b:1"]))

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
    state = state or {"Running": {"running": {}}, "Succeeded": {"terminated": {}}}.get(phase)
    container = {"name": "orch", "image": "mine", "state": state or {}}
    metadata = {"name": f"{name}-x7k2p", "labels": {"job-name": name}, **more.pop("metadata", {})}
    status = {"phase": phase, "containerStatuses": [container] if state else [], **more}
    return {"kind": "Pod", "metadata": metadata, "spec": {"nodeName": "n1"}, "status": status}


def test_each_agent_is_a_job_with_one_pod_and_only_a_secret_has_the_token(site: Site) -> None:
    kubernetes = site.make(**{"nvidia.com/gpu": "4", "context": "lab", "memory": "8Gi", "volume": "data:/data"})
    assert kubernetes.room(16) == 4
    kubernetes.start(2, 4)
    secret, one, other = site.applied()
    assert json.loads(secret["stringData"].pop("pod"))["kind"] == "Pod"
    assert secret["stringData"] == {"token": TOKEN, "coordinators": "a:1\n", "OTEL_EXPORTER_OTLP_HEADERS": "key=secret"}
    assert TOKEN not in json.dumps([one, other]) + "".join(site.typed())
    assert site.typed() == ["--context=lab apply --server-side --force-conflicts --field-manager=orch -f-"]
    assert one["metadata"]["name"] != other["metadata"]["name"]
    assert one["spec"]["backoffLimit"] == 0

    spec = one["spec"]["template"]["spec"]
    container = spec["containers"][0]
    agent = f"python3 -Pm orch_core.cli.main agent --name {one['metadata']['name']} --workers 4 --join a:1"
    assert " ".join(container["command"]) == f"{agent} --token-file /run/orch/token --join /run/orch/coordinators"
    assert container["resources"] == {
        "requests": {"cpu": "4"},
        "limits": {"nvidia.com/gpu": "4", "memory": "8Gi"},
    }
    assert [one["name"] for one in container["env"]] == ["OTEL_EXPORTER_OTLP_HEADERS", MACHINE, *STORAGE]
    assert {one["mountPath"] for one in container["volumeMounts"]} == {"/data", "/dev/shm", "/run/orch"}
    assert {"name": "orch-shm", "emptyDir": {"medium": "Memory"}} in spec["volumes"]
    assert spec["restartPolicy"] == "Never"


def test_the_variables_of_the_env_option_are_only_in_the_secret(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAB_KEY", "made-up")
    site.make(env="LAB_*").start(1, 1)
    secret, made = site.applied()
    assert secret["stringData"]["LAB_KEY"] == "made-up"
    assert '"key": "LAB_KEY"' in json.dumps(made)
    assert "made-up" not in json.dumps(made) + "".join(site.typed())


@pytest.mark.parametrize(
    ("changes", "said"),
    [({"prefix": ("bwrap",)}, "--agent-prefix does not work"), ({"environment": {"token": "x"}}, "uses the key token")],
)
def test_a_command_that_a_pod_cannot_run_is_refused(site: Site, changes: Object, said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        orch_make_launcher("", {"image": "mine"}, replace(site.command, **changes))


def test_what_would_be_applied_is_shown(site: Site) -> None:
    (site.folder / "token").unlink()
    shown = json.loads(site.make(namespace="lab").preview(2, 1))
    assert [item["kind"] for item in shown["items"]] == ["Secret", "Job", "Job"]
    assert {item["metadata"]["namespace"] for item in shown["items"]} == {"lab"}
    assert shown["items"][0]["stringData"] == {
        "token": "TOKEN",
        "coordinators": "COORDINATORS",
        "pod": "POD",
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
            pod("a", "Pending", {"waiting": {"reason": "ImagePullBackOff", "message": "mine: not found"}}),
            "the image mine cannot be pulled (mine: not found): check its name, and whether it needs --on-opt "
            "pull-secret=NAME",
        ),
        (
            pod("a", "Pending", {"waiting": {"reason": "ErrImagePull", "message": "pull access denied"}}),
            "the image mine cannot be pulled (pull access denied): check its name, and whether it needs --on-opt "
            "pull-secret=NAME",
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
    assert first._outputs._following["a"].has_ended(20)
    assert output.read_text() == "w0 | one\nw0 | two\n"

    with log.open("a") as lines:
        lines.write("2026-01-01T10:00:00.500000002Z w0 | three\n")
    site.has(pod("a", "Succeeded"))
    again = site.make()  # as if the first one had been killed
    assert not again.agents()
    assert output.read_text() == "w0 | one\nw0 | two\nw0 | three\n"
    assert "--since-time=2026-01-01T10:00:00Z" in next(line for line in reversed(site.typed()) if "logs" in line)
    first.close()


@pytest.mark.parametrize(
    ("reason", "message"),
    [
        ("ErrImagePull", "429 Too Many Requests: You have reached your unauthenticated pull rate limit"),
        ("ImagePullBackOff", 'Back-off pulling image "mine"'),
        ("CreateContainerConfigError", "failed to sync secret cache: timed out waiting for the condition"),
    ],
)
def test_the_kubelet_gets_time_to_retry(site: Site, monkeypatch: pytest.MonkeyPatch, reason: str, message: str) -> None:
    kubernetes = site.make()
    site.has(pod("a", "Pending", {"waiting": {"reason": reason, "message": message}}))
    assert kubernetes.agents() == {"a": AgentState.PENDING}
    assert message in kubernetes.why_pending()
    assert not any("delete" in line for line in site.typed())
    monkeypatch.setattr(module, "RETRY_S", 0.0)
    assert not kubernetes.agents()
    assert message in (site.folder / "agents" / "a.out").read_text()
    assert site.typed()[-1].startswith("delete jobs a")


def test_an_agent_has_ended_although_its_sidecar_runs(site: Site) -> None:
    found = pod("a", "Running", {"terminated": {"reason": "Error"}})
    found["status"]["containerStatuses"].insert(0, {"name": "proxy", "image": "mesh", "state": {"running": {}}})
    site.has(found)
    successor = site.successor()
    successor.take_over()
    assert not successor.agents()
    assert site.typed()[-1] == f"patch pod a-x7k2p {EXPIRE}"
    assert not site.make().agents()
    assert site.typed()[-1].startswith("delete jobs a")


def test_output_is_not_deleted_before_all_of_it_has_been_read(site: Site) -> None:
    log, output = site.folder / "log", site.folder / "agents" / "a.out"
    log.write_text("2026-01-01T10:00:00Z one\n2026-01-01T10:00:01Z the summ")
    (site.folder / "broken").touch()
    site.has(pod("a", "Failed", {"terminated": {"reason": "OOMKilled"}}))
    kubernetes = site.make()
    assert not kubernetes.agents()
    assert not any("delete" in line for line in site.typed())

    log.write_text(f"{log.read_text()}ary\n")
    (site.folder / "broken").unlink()
    assert not kubernetes.agents()
    assert [line for line in output.read_text().splitlines() if "OOMKilled" not in line] == ["one", "the summary"]
    assert site.typed()[-1].startswith("delete jobs a")


def test_collecting_adds_only_what_is_missing_and_changes_nothing_in_the_cluster(site: Site) -> None:
    (site.folder / "log").write_text("2026-01-01T10:00:00Z one\n")
    site.has(pod("a", "Running"), pod("b", "Failed", {"terminated": {"reason": "OOMKilled"}}), pod("c", "Pending"))
    for _ in range(2):
        kubernetes = site.make()
        kubernetes.collect()
        kubernetes.detach()
    found = {path.stem: path.read_text() for path in (site.folder / "agents").iterdir()}
    assert found == {"a": "one\n", "b": "one\norch: its container has ended: OOMKilled.\n"}
    assert {line.split()[0] for line in site.typed()} == {"get", "logs"}
    assert not any("--follow" in line for line in site.typed())


def test_two_processes_do_not_copy_the_same_output(site: Site) -> None:
    (site.folder / "log").write_text("2026-01-01T10:00:00Z one\n")
    site.has(pod("a", "Succeeded"))
    with (site.folder / "agents" / "a.out").open("w") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        site.make().collect()
        assert not site.make().agents()
    assert {line.split()[0] for line in site.typed()} == {"get"}


def test_a_pod_starts_agents_without_the_files_of_the_submitting_host(site: Site) -> None:
    successor = site.successor()
    successor.take_over()
    successor.start(1, 1)
    [made] = site.applied()
    container = made["spec"]["template"]["spec"]["containers"][0]
    assert (container["image"], container["resources"]["limits"]) == ("mine", {"memory": "8Gi"})
    assert [one["name"] for one in container["env"]] == ["OTEL_EXPORTER_OTLP_HEADERS", MACHINE, *STORAGE]
    assert site.typed()[-2].endswith(r'--patch={"stringData": {"coordinators": "b:1\n"}}')
    assert not any("laptop" in line for line in site.typed())


def test_a_pod_without_the_permissions_does_not_take_over(site: Site) -> None:
    with pytest.raises(ConfigurationError, match="may not create jobs, patch pods: use --on-opt service-account"):
        site.successor(allowed="true false true true true true false").take_over()


def test_a_launcher_in_a_pod_deletes_no_output(site: Site) -> None:
    successor = site.successor()
    successor.take_over()
    site.has(pod("a", "Running"), pod("b", "Succeeded"), pod("c", "Pending"))
    assert [*successor.agents()] == ["a", "c"]
    successor.stop("a")
    successor.stop("c")
    successor.detach()
    changes = [line for line in site.typed() if line.startswith(("patch", "delete"))]
    assert changes == [f"patch pod a-x7k2p {EXPIRE}", "delete jobs c --ignore-not-found --wait=false"]
    assert not any("--follow" in line for line in site.typed())


def test_addresses_can_move_before_the_first_agent_is_started(site: Site) -> None:
    (site.folder / "refusal").write_text('Error from server (NotFound): secrets "my-job" not found')
    site.make().coordinators_moved(["b:1"])
    (site.folder / "refusal").write_text("Unable to connect to the server")
    with pytest.raises(Unreachable):
        site.make().coordinators_moved(["b:1"])


@pytest.mark.parametrize(("grace_s", "seconds"), [(None, 30), (119.5, 120)])
def test_a_pod_has_the_agents_grace_period(site: Site, grace_s: float | None, seconds: int) -> None:
    site.command = replace(site.command, grace_s=grace_s)
    site.make().start(1, 1)
    assert site.applied()[1]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == seconds
    assert site.make().default_grace_s() == seconds


def test_an_agent_that_receives_the_script_has_a_writable_folder(site: Site) -> None:
    site.command = replace(site.command, sends_script=True)
    site.make().start(1, 1)
    spec = site.applied()[1]["spec"]["template"]["spec"]
    assert {"name": "orch-work", "mountPath": spec["containers"][0]["workingDir"]} in spec["containers"][0][
        "volumeMounts"
    ]
    assert {"name": "orch-work", "emptyDir": {}} in spec["volumes"]
    site.make(workdir="/work").start(1, 1)
    assert site.applied()[1]["spec"]["template"]["spec"]["containers"][0]["workingDir"] == "/work"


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
metadata: {annotations: {team: vision}, labels: {kueue.x-k8s.io/queue-name: gpus}}
spec:
  terminationGracePeriodSeconds: 90
  volumes: [{name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}]
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  containers:
  - {name: orch, image: theirs, resources: {requests: {cpu: 500m}}, volumeMounts: [{name: shm, mountPath: /dev/shm/}]}
""")
    options = {"template": str(template), "volume": "data:/data"}
    command = AgentCommand("job", "python", (), "/", tmp_path / "token", tmp_path)
    kubernetes = orch_make_launcher("", options, command)
    whole = json.loads(kubernetes.preview(1, 2))["items"][1]
    assert whole["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "gpus"
    assert kubernetes.default_grace_s() == 90
    made = whole["spec"]["template"]
    assert made["metadata"]["annotations"] == {"team": "vision"}
    assert made["spec"]["tolerations"] == [{"key": "nvidia.com/gpu", "operator": "Exists"}]
    container = made["spec"]["containers"][0]
    assert (container["image"], container["resources"]["requests"]) == ("theirs", {"cpu": "500m"})
    assert {one["mountPath"] for one in container["volumeMounts"]} == {"/data", "/dev/shm/", "/run/orch"}

    template.write_text("spec: [")
    with pytest.raises(ConfigurationError, match="kubectl says"):
        orch_make_launcher("", options, command).preview(1, 2)


@pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed (conda-forge: kubernetes-client)")
def test_the_only_container_of_a_template_runs_the_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    template = tmp_path / "pod.yaml"
    template.write_text("""
spec:
  containers:
  - name: pytorch
    image: theirs
    args: [train.py]
    env: [{name: CORES, valueFrom: {resourceFieldRef: {containerName: pytorch, resource: limits.cpu}}}]
    resources: {limits: {nvidia.com/gpu: 8}}
""")
    options = {"template": str(template), "memory": "8Gi"}
    command = AgentCommand("job", "python", (), "/", tmp_path / "token", tmp_path)
    kubernetes = orch_make_launcher("", options, command)
    shown = kubernetes.preview(1, 8)
    [container] = json.loads(shown)["items"][1]["spec"]["template"]["spec"]["containers"]
    assert (container["name"], container["image"], container.get("args")) == ("orch", "theirs", None)
    assert (kubernetes.room(16), container["resources"]["limits"]) == (8, {"nvidia.com/gpu": 8, "memory": "8Gi"})
    assert "pytorch" not in shown

    template.write_text(template.read_text() + "  - {name: proxy, image: envoy}")
    with pytest.raises(ConfigurationError, match="pytorch, proxy: give the one that should train the name orch"):
        orch_make_launcher("", {**options, "image": "mine"}, command).preview(1, 8)


def test_a_pod_has_a_gpu_and_a_processor_for_each_process_of_its_workers(site: Site) -> None:
    site.command = replace(site.command, procs_per_worker=2)
    kubernetes = site.make(**{"nvidia.com/gpu": "4"})
    kubernetes.start(1, kubernetes.room(16))
    (container,) = site.applied()[1]["spec"]["template"]["spec"]["containers"]
    assert container["command"][container["command"].index("--workers") + 1] == "2"
    assert container["resources"]["limits"] == {"nvidia.com/gpu": "4"}
    assert container["resources"]["requests"]["cpu"] == "4"
    with pytest.raises(ConfigurationError, match="needs 2 GPUs on each host, but there is only 1"):
        site.make(**{"nvidia.com/gpu": "1"}).room(16)


def with_template(site: Site, container: Object, **spec: object) -> Kubernetes:
    """Return a launcher whose merged pod manifest has this container."""
    containers = [{"name": "proxy", "resources": {"limits": {"nvidia.com/gpu": 1}}}, {"name": "orch", **container}]
    (site.folder / "merged").write_text(json.dumps({"spec": {"containers": containers, **spec}}))
    return site.make(template="pod.yaml")


@pytest.mark.parametrize("count", [8, "8"])
def test_the_gpus_and_processors_of_a_template_count(site: Site, count: object) -> None:
    resources = {"limits": {"nvidia.com/gpu": count, "cpu": 96}}
    kubernetes = with_template(site, {"image": "mine", "resources": resources})
    assert kubernetes.room(16) == 8
    kubernetes.start(1, 8)
    assert site.applied()[1]["spec"]["template"]["spec"]["containers"][1]["resources"] == resources


def test_huge_pages_are_a_resource_and_the_entry_point_can_be_kept(site: Site) -> None:
    site.make(entrypoint="keep", **{"hugepages-2Mi": "5Gi"}).start(1, 1)
    [container] = site.applied()[1]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"] == {"hugepages-2Mi": "5Gi"}
    assert (container.get("command"), container["args"][0]) == (None, "python3")


def test_a_node_that_is_set_aside_is_excluded_from_each_choice_of_the_template(site: Site) -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    zones = [{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in "ab"]
    kubernetes = with_template(
        site, {"image": "x"}, affinity={"nodeAffinity": {required: {"nodeSelectorTerms": zones}}}
    )
    avoided = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["n1"]}]}
    for machines, expected in ((["n1", "My_Laptop"], [zone | avoided for zone in zones]), ([], zones)):
        kubernetes.exclude(machines)
        kubernetes.start(1, 1)
        affinity = site.applied()[1]["spec"]["template"]["spec"]["affinity"]
        assert affinity["nodeAffinity"][required]["nodeSelectorTerms"] == expected


def group(size: int, **status: object) -> Object:
    return {**job("g", **status), "spec": {"completionMode": "Indexed", "completions": size}}


def member(index: int, phase: str) -> Object:
    annotations = {"batch.kubernetes.io/job-completion-index": str(index)}
    return pod("g", phase, metadata={"name": f"g-{index}-x7k2p", "annotations": annotations})


def changes(site: Site) -> list[str]:
    return [line for line in site.typed() if line.startswith(("patch", "delete"))]


def test_a_group_is_one_job_whose_pods_fail_one_by_one(site: Site) -> None:
    site.make().start_group(4, 8)
    _, made = site.applied()
    template = made["spec"].pop("template")
    assert {"completions": 4, "parallelism": 4, "backoffLimitPerIndex": 0}.items() <= made["spec"].items()
    assert "backoffLimit" not in made["spec"]
    assert f"{made['metadata']['name']}-$(JOB_COMPLETION_INDEX)" in template["spec"]["containers"][0]["command"]
    assert site.make().is_dead(f"{made['metadata']['name']}-3")


def test_the_job_of_a_group_stays_until_its_last_agent_has_ended(site: Site) -> None:
    kubernetes = site.make()
    site.has(group(5, failedIndexes="1-2"), member(0, "Running"), member(3, "Succeeded"))
    assert kubernetes.agents() == {"g-0": AgentState.RUNNING, "g-4": AgentState.PENDING}
    kubernetes.stop("g-0")
    assert changes(site) == [f"patch pod g-0-x7k2p {EXPIRE}"]
    site.has(group(5, failedIndexes="1-2,4"), member(0, "Succeeded"), member(3, "Succeeded"))
    assert not kubernetes.agents()
    assert changes(site)[1:] == ["delete jobs g --ignore-not-found --wait=false"]


def test_a_group_that_waits_or_that_a_queue_has_evicted_is_deleted_as_a_whole(site: Site) -> None:
    kubernetes = site.make()
    site.has(group(2))
    kubernetes.stop("g-1")
    site.has(group(2), member(0, "Running"), member(1, "Running"))
    assert len(kubernetes.agents()) == 2
    site.has(group(2, conditions=[{"type": "Suspended"}]))
    assert not kubernetes.agents()
    assert changes(site) == ["delete jobs g --ignore-not-found --wait=false"] * 2


def test_a_group_is_listed_for_a_user_who_may_not_patch_pods(site: Site) -> None:
    (site.folder / "no-patch").touch()
    stuck = member(1, "Pending")
    stuck["metadata"]["deletionTimestamp"] = "now"
    site.has(group(2), stuck)
    assert site.make().agents() == {"g-0": AgentState.PENDING}
    assert changes(site) == [f"patch pod g-1-x7k2p {EXPIRE}"]


@pytest.mark.parametrize(
    ("source", "size"),
    [
        ({}, 0),
        ({"emptyDir": {}}, 0),
        ({"emptyDir": {"sizeLimit": "1.5Gi"}}, 3 << 29),
        ({"emptyDir": {"sizeLimit": "500M"}}, 500_000_000),
        ({"emptyDir": {"sizeLimit": "1e9"}}, 10**9),
        ({"emptyDir": {"medium": "Memory", "sizeLimit": "1Gi"}}, None),
        ({"ephemeral": {}}, None),
        ({"persistentVolumeClaim": {"claimName": "work"}}, None),
    ],
)
def test_a_pod_learns_its_storage_limit_and_which_volumes_count(source: dict[str, Any], size: int | None) -> None:
    container = {"volumeMounts": [{"name": "work", "mountPath": "/work"}]}
    limit, _, volumes = storage_variables({"volumes": [{"name": "work", **source}]}, container)
    assert limit["valueFrom"] == {"resourceFieldRef": {"resource": "limits.ephemeral-storage"}}
    assert json.loads(volumes["value"]) == {"/work": size}
