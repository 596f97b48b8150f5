"""The Kubernetes launcher, which runs each agent as the pod of a separate Job.

All state lives in the cluster: an agent that has ended stays there until its output has been read. A restarted command
therefore finds all agents again.
"""

import hashlib
import os
import re
import secrets
import time
from collections.abc import Mapping
from dataclasses import replace
from urllib.parse import urlsplit

from orch_core.contracts.errors import OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_launch_kubernetes import manifests, pods
from orch_launch_kubernetes.kubectl import Kubectl
from orch_launch_kubernetes.log import Log
from orch_launch_kubernetes.manifests import TOKEN
from orch_launch_kubernetes.pods import Agent

ASK_S, NEVER = 3.0, float("-inf")
LAST_WORDS_S = 2.0  # for the rest of an ended agent's output
PREFIX_SIZE = 40  # maximum for an agent name's prefix; Kubernetes allows 63 characters and adds a suffix for the pod
HOME = "ORCH_HOME"  # a local folder, which does not exist in the image
PULLED = "their image is being pulled, which can take minutes"
GPU = "/gpu"  # nvidia.com/gpu, amd.com/gpu
NODES = "jsonpath={.items[*].status.addresses[?(@.type=='InternalIP')].address}"
SERVER = "jsonpath={.clusters[0].cluster.server}"


class Kubernetes(Launcher):
    """A launcher that runs each agent in its own Kubernetes Job."""

    def __init__(self, options: Mapping[str, str], agent: AgentCommand) -> None:
        manifests.check(options)
        self._kubectl = Kubectl([f"--{name}={options[name]}" for name in ("context", "namespace") if name in options])
        self._options, self._pod = options, manifests.pod(options, self._kubectl)
        environment = {name: value for name, value in agent.environment.items() if name != HOME}
        self._agent = replace(agent, environment=environment)
        self._prefix = re.sub(r"[^a-z0-9]+", "-", agent.job.lower())[:PREFIX_SIZE].strip("-")
        self._logs: dict[str, Log] = {}
        self._known: Mapping[str, Agent] = {}
        self._asked_at = NEVER

    def room(self, workers: int) -> int:
        """Return the default number of workers per agent: one for each GPU of a pod, and at least one."""
        counts = [int(count) for name, count in self._options.items() if name.endswith(GPU) and count.isdigit()]
        return max([1, *counts])

    def neighbour(self) -> str:
        """Return the address of any node, or that of the API server if the user may not list nodes."""
        for words in (("get", "nodes", f"--output={NODES}"), ("config", "view", "--minify", f"--output={SERVER}")):
            try:
                found = self._kubectl.run(*words).split()
            except OrchError:
                continue
            if found:
                return urlsplit(found[0]).hostname or found[0]
        return os.environ.get("KUBERNETES_SERVICE_HOST", "")  # set if this process runs in a pod

    def start(self, count: int, workers: int) -> None:
        self._asked_at = NEVER
        text = self._manifests(self._secret, {TOKEN: self._token(), **self._agent.environment}, count, workers)
        self._kubectl.run("apply", "--server-side", "--field-manager=orch", "--filename=-", text=text)

    def agents(self) -> Mapping[str, AgentState]:
        if time.monotonic() - self._asked_at >= ASK_S or any(log.has_ended for log in self._logs.values()):
            self._look()
            self._asked_at = time.monotonic()
        return {name: agent.state for name, agent in self._known.items() if agent.state is not None}

    def why_pending(self) -> str:
        waiting = {name: agent for name, agent in self._known.items() if agent.state is AgentState.PENDING}
        for agent in waiting.values():
            if agent.why:
                return agent.why
        events = self._kubectl.run("get", "events", "--field-selector=type=Warning", "--output=json")
        return pods.newest(events, waiting) or (PULLED if any(agent.pod for agent in waiting.values()) else "")

    def stop(self, name: str) -> None:
        """Delete an agent's Job. Its pod gets SIGTERM, and SIGKILL after the grace period, which is 30 s by default."""
        self._asked_at = NEVER
        self._delete("jobs", name)

    def is_dead(self, name: str) -> bool:
        """Return whether an agent that is no longer listed is certainly dead, which holds for all names of this
        launcher.

        Kubernetes drops a pod only when its node reports that it has ended, or when the node is permanently gone.
        """
        return re.fullmatch(rf"{self._prefix}-[0-9a-f]{{6}}", name) is not None

    def preview(self, count: int, workers: int) -> str:
        """Return the manifests that `start` would apply, with each secret value replaced by its key in upper case."""
        hidden = {name: name.upper() for name in (TOKEN, *self._agent.environment)}
        return self._manifests(self._prefix, hidden, count, workers)

    def close(self) -> None:
        self._delete("jobs", manifests.selector(self._secret))
        self._delete("secrets", self._secret)
        for log in self._logs.values():
            log.close(LAST_WORDS_S)
        self._logs.clear()

    @property
    def _secret(self) -> str:
        """The name of the job's Secret, which also labels all of the job's objects.

        It includes a hash of the token, because other users of the cluster may have a job of the same name.
        """
        return f"{self._prefix}-{hashlib.sha256(self._token().encode()).hexdigest()[:8]}"

    def _token(self) -> str:
        return self._agent.token_file.read_text().strip()

    def _manifests(self, secret: str, values: Mapping[str, str], count: int, workers: int) -> str:
        names = [f"{self._prefix}-{secrets.token_hex(3)}" for _ in range(count)]
        jobs = [manifests.job(name, secret, self._pod, self._agent, workers) for name in names]
        return manifests.together([manifests.secret(secret, values), *jobs], self._options.get("namespace"))

    def _delete(self, *what: str) -> None:
        self._kubectl.run("delete", *what, "--ignore-not-found", "--wait=false")

    # ---------------------------------------------------------------- what there is

    def _look(self) -> None:
        """Refresh the agents' states, follow running agents' output, and delete ended ones after reading theirs."""
        selected = manifests.selector(self._secret)
        found = pods.agents(self._kubectl.run("get", "jobs,pods", selected, "--output=json"))
        for name, agent in found.items():
            if agent.state is AgentState.RUNNING:
                self._follow(name, agent.pod)
        for name in self._logs.keys() - found.keys():
            self._logs.pop(name).close(LAST_WORDS_S)
        ended = {name: agent for name, agent in found.items() if agent.state is None}
        for name, agent in ended.items():
            self._read_rest(name, agent)
        if ended:
            self._delete("jobs", *ended)
        self._known = found

    def _follow(self, name: str, pod: str) -> None:
        log = self._logs.get(name)
        if log is None or log.has_ended:
            self._logs[name] = Log(self._kubectl, pod, self._agent.outputs / f"{name}.out")

    def _read_rest(self, name: str, agent: Agent) -> None:
        output = self._agent.outputs / f"{name}.out"
        log = self._logs.pop(name, None)
        if agent.pod and (log is None or not log.close(LAST_WORDS_S)):
            Log(self._kubectl, agent.pod, output).close(LAST_WORDS_S)
        if agent.why:
            with output.open("a") as file:
                file.write(f"orch: {agent.why}.\n")
