"""A real control plane on the first of some hosts that are network namespaces. The others are its nodes."""

import os
import re
import secrets
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kubelet import Kubelet
from orch_testing.netns import Host
from orch_testing.polling import hang_limit

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
CONTROLLERS = (
    "garbage-collector-controller",
    "job-controller",
    "node-lifecycle-controller",
    "pod-garbage-collector-controller",
    "taint-eviction-controller",
)
README = Path(__file__).parents[1] / "README.md"
START_S = hang_limit(180.0)
KUBECONFIG = """\
apiVersion: v1
kind: Config
clusters: [{{name: lab, cluster: {{server: "https://{server}", insecure-skip-tls-verify: true}}}}]
users: [{{name: {user}, user: {{token: {token}}}}}]
contexts: [{{name: lab, context: {{cluster: lab, user: {user}}}}}]
current-context: lab
"""
ADMIN, USER = "admin", "user"


def readme(kind: str) -> str:
    """Return the README's YAML example that contains a manifest of this kind."""
    blocks = re.findall(r"^```yaml\n(.*?)^```$", README.read_text(), re.DOTALL | re.MULTILINE)
    return next(str(block) for block in blocks if f"kind: {kind}\n" in block)


class ControlPlane:
    """A context manager that runs a Kubernetes control plane. `environment` is for a user with the README's
    permissions.
    """

    def __init__(self, hosts: Iterable[Host], folder: Path) -> None:
        self._host, *self._nodes = [*hosts]
        self._folder, self._server = folder, f"{self._host.address}:6443"
        self._tokens = {user: secrets.token_hex(16) for user in (ADMIN, USER)}
        groups = {ADMIN: "system:masters", USER: "people"}
        rows = [f"{token},{user},{user},{groups[user]}\n" for user, token in self._tokens.items()]
        (folder / "tokens").write_text("".join(rows))
        for user, token in self._tokens.items():
            (folder / user).write_text(KUBECONFIG.format(server=self._server, user=user, token=token))
        self.environment: Mapping[str, str] = {**os.environ, "KUBECONFIG": str(folder / USER)}
        self._start_programs()
        self.kubectl("apply", "--filename=-", text=readme("Role"))
        self.kubectl("create", "rolebinding", "orch", "--role=orch", f"--user={USER}")
        certificates, pods = folder / "certificates", folder / "pods"
        pods.mkdir()
        (pods / "hosts").touch()
        self._kubelets = [
            Kubelet(node, self._server, self._tokens[ADMIN], certificates, pods, folder / USER) for node in self._nodes
        ]

    def __enter__(self) -> ControlPlane:
        return self

    def __exit__(self, *_: object) -> None:
        for kubelet in self._kubelets:
            kubelet.close()

    def host_of(self, agent: str) -> str:
        """Return the node that runs the pod of `agent`."""
        return self.kubectl("get", "pods", f"--selector=job-name={agent}", "--output=jsonpath={..nodeName}")

    def kubectl(self, *words: str, text: str = "") -> str:
        """Run kubectl as the administrator and return its output."""
        command = ["kubectl", f"--kubeconfig={self._folder / ADMIN}", *words]
        process = self._host.popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        said = str(process.communicate(text, timeout=START_S)[0])
        assert process.returncode == 0, said
        return said

    def _start_programs(self) -> None:
        folder, config = self._folder, f"--kubeconfig={self._folder / ADMIN}"
        key = folder / "key"
        private = ec.generate_private_key(ec.SECP256R1())
        key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        self._start("etcd", f"--data-dir={folder / 'etcd'}", "--unsafe-no-fsync")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--service-account-issuer=https://lab",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--cert-dir={folder / 'certificates'}",
            f"--advertise-address={self._host.address}",
            f"--token-auth-file={folder / 'tokens'}",
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=ServiceAccount",
        )
        self._wait()
        self._start(
            "kube-controller-manager",
            config,
            "--leader-elect=false",
            f"--controllers={','.join(CONTROLLERS)}",
            "--node-monitor-grace-period=10s",
        )
        self._start("kube-scheduler", config, "--leader-elect=false")

    def _start(self, *program: str) -> None:
        with (self._folder / f"{program[0]}.log").open("wb") as log:
            self._host.popen(program, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def _wait(self) -> None:
        deadline = time.monotonic() + START_S
        while True:
            try:
                self.kubectl("get", "--raw=/readyz")
                return
            except AssertionError:
                assert time.monotonic() < deadline, (self._folder / "kube-apiserver.log").read_text()[-3000:]
                time.sleep(0.2)
