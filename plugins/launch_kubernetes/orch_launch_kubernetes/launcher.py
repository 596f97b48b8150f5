"""The Kubernetes launcher, which runs each agent as the pod of a separate Job, or of its group's Job.

All state lives in the cluster. The job's Secret holds what is needed to start agents, and an agent that has ended stays
until the submitting host has read its output. A restarted command, or a launcher in a pod, therefore finds everything.
"""

import base64
import hashlib
import json
import os
import re
import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from urllib.parse import urlsplit

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, GroupLauncher
from orch_launch_kubernetes import manifests, pod_status
from orch_launch_kubernetes.kubectl import Kubectl, NotFound, check_permissions
from orch_launch_kubernetes.manifests import GRACE, JOIN, POD, STOP_DEADLINE_S, TOKEN, Manifest
from orch_launch_kubernetes.outputs import LAST_WORDS_S, Outputs
from orch_launch_kubernetes.pod_status import Agent

ASK_S = 3.0
NEVER = float("-inf")
RETRY_S = 300.0  # how long the kubelet may try to start a container after its first failure
LAST_LINES = 20  # how much of an ended agent's output a launcher in a pod reads
PREFIX_SIZE = 40  # maximum for an agent name's prefix; Kubernetes allows 63 characters and adds a suffix for the pod
HOME = "ORCH_HOME"  # a local folder, which does not exist in the image
PULLED = "their image is being pulled, which can take minutes"
NODE_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")  # Kubernetes refuses a rule about any other name
NODES = "jsonpath={.items[*].status.addresses[?(@.type=='InternalIP')].address}"
SERVER = "jsonpath={.clusters[0].cluster.server}"

OWN_POD = "ORCH_POD"  # the variable with the name of the pod that runs `orch run`; its host name may be another one
EVICTION_ANSWER_S = 4.0  # the pod's grace period is running


class Kubernetes(GroupLauncher):
    """A launcher that runs each agent, or each group of agents, in its own Kubernetes Job."""

    def __init__(self, options: Mapping[str, str], agent: AgentCommand) -> None:
        manifests.check(options)
        self._kubectl = _kubectl(options, "context", "namespace")
        self._options = options
        agent = agent.with_variables(options.get("env", ""), os.environ)
        manifests.check_command(agent)
        environment = {name: value for name, value in agent.environment.items() if name != HOME}
        self._agent = replace(agent, environment=environment)
        self._prefix = re.sub(r"[^a-z0-9]+", "-", agent.job.lower())[:PREFIX_SIZE].strip("-")
        self._outputs = Outputs(self._kubectl, agent.outputs)
        self._has_taken_over = False
        self._known: Mapping[str, Agent] = {}
        self._failing_since: dict[str, float] = {}
        self._excluded: Collection[str] = ()
        self._has_run: set[str] = set()  # members of groups
        self._deleted: set[str] = set()  # Jobs
        self._expired: set[str] = set()  # pods
        self._asked_at = NEVER
        if "template" not in options:  # a template is read only when it is needed, because other hosts lack the file
            self._pod = manifests.pod(options, self._kubectl, self._agent)

    def room(self, workers: int) -> int:
        """Return the default number of workers per agent: as many as a pod's GPUs can hold, and at least one."""
        return self._agent.workers_on(manifests.gpus(self._pod))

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

    def default_grace_s(self) -> float:
        return float(self._pod["spec"][GRACE])

    def lasting_folders(self) -> Sequence[str]:
        return manifests.lasting_folders(self._pod)

    def take_over(self) -> None:
        """Use this pod's service account, and the pod manifest and variables in the job's Secret."""
        kubectl = _kubectl(self._options, "namespace")
        try:
            secret = json.loads(kubectl.run("get", "secret", self._secret, "--output=json"))
        except ConfigurationError as error:
            raise ConfigurationError(
                f"this pod cannot read the job's Secret, so it needs --on-opt service-account=NAME with the role in "
                f"the README of orch-launch-kubernetes: {error}"
            ) from error
        check_permissions(kubectl, secret["metadata"]["namespace"])
        values = {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}
        self._pod = json.loads(values[POD])
        environment = {name: value for name, value in values.items() if name not in (TOKEN, JOIN, POD)}
        self._agent = replace(self._agent, environment=environment)
        self._kubectl = kubectl
        self._outputs = Outputs(kubectl, self._agent.outputs, LAST_LINES)
        self._has_taken_over = True

    def is_submitter_replaced(self) -> bool:
        return bool(name := os.environ.get(OWN_POD, "")) and is_pod_replaced(name)

    def exclude(self, machines: Collection[str]) -> None:
        self._excluded = {*filter(NODE_NAME.fullmatch, machines)}

    def start(self, count: int, workers: int) -> None:
        self._apply([1] * count, workers)

    def start_group(self, count: int, workers: int) -> None:
        self._apply([count], workers)

    def coordinators_moved(self, addresses: Sequence[str]) -> None:
        """Write the addresses into the job's Secret, which agents read as their `--join` file."""
        try:
            self._patch("secret", self._secret, {"stringData": {JOIN: _lines(addresses)}})
        except NotFound:
            if self._has_taken_over:
                raise  # otherwise no agent has been started yet

    def agents(self) -> Mapping[str, AgentState]:
        if time.monotonic() - self._asked_at >= ASK_S or self._outputs.has_news:
            self._look()
            self._asked_at = time.monotonic()
        return {name: agent.state for name, agent in self._known.items() if agent.state is not None}

    def why_pending(self) -> str:
        waiting = {name: agent for name, agent in self._known.items() if agent.state is AgentState.PENDING}
        for agent in waiting.values():
            if agent.why:
                return agent.why
        events = self._kubectl.run("get", "events", "--field-selector=type=Warning", "--output=json")
        return pod_status.newest(events, waiting) or (PULLED if any(agent.pod for agent in waiting.values()) else "")

    def stop(self, name: str) -> None:
        """Have Kubernetes send an agent SIGTERM, and SIGKILL after the pod's grace period.

        Deleting a pod deletes its output. Only the submitting host, which follows that output, may do so. A group's
        Job is deleted only if none of its agents has started.
        """
        self._asked_at = NEVER
        is_listed = name in self._known and not self._known[name].group
        known = {} if is_listed and not self._has_taken_over else self._list()
        agent = known.get(name, Agent(None))
        if agent.group and not any(one.has_output for one in known.values() if one.group == agent.group):
            self._delete("jobs", agent.group)
        elif agent.group or (agent.has_output and self._has_taken_over):
            self._expire(agent.pod)
        else:
            self._delete("jobs", name)

    def is_dead(self, name: str) -> bool:
        """Return whether an agent that is no longer listed is certainly dead, which holds for all names of this
        launcher.

        Kubernetes drops a pod only when its node reports that it has ended, or when the node is permanently gone.
        """
        return re.fullmatch(rf"{self._prefix}-[0-9a-f]{{6}}(-\d+)?", name) is not None

    def preview(self, count: int, workers: int) -> str:
        return self._preview([1] * count, workers)

    def preview_group(self, count: int, workers: int) -> str:
        return self._preview([count], workers)

    def collect(self) -> None:
        self._outputs.collect(self._list())

    def detach(self) -> None:
        self._outputs.close(0.0)

    def close(self) -> None:
        try:
            self._delete("jobs", manifests.selector(self._secret))
            self._delete("secrets", self._secret)
        finally:
            self._outputs.close(LAST_WORDS_S)

    @cached_property
    def _pod(self) -> Manifest:
        return manifests.pod(self._options, self._kubectl, self._agent)

    @property
    def _secret(self) -> str:
        """The name of the job's Secret, which also labels all of the job's objects.

        It includes a hash of the token, because other users of the cluster may have a job of the same name.
        """
        return f"{self._prefix}-{hashlib.sha256(self._token().encode()).hexdigest()[:8]}"

    def _token(self) -> str:
        return self._agent.token_file.read_text().strip()

    def _apply(self, sizes: Sequence[int], workers: int) -> None:
        """Create Jobs with these numbers of agents."""
        self._asked_at = NEVER
        argv = self._agent.argv("", workers)
        addresses = argv[argv.index("--join") + 1].split(",")
        items = self._jobs(self._secret, sizes, workers)
        if self._has_taken_over:  # this never creates the Secret, which the submitting host may just have deleted
            self.coordinators_moved(addresses)
        else:
            values = {TOKEN: self._token(), JOIN: _lines(addresses), POD: json.dumps(self._pod)}
            items.insert(0, manifests.secret(self._secret, {**values, **self._agent.environment}))
        text = manifests.together(items, self._options.get("namespace"))
        self._kubectl.run("apply", "--server-side", "--force-conflicts", "--field-manager=orch", "-f-", text=text)

    def _jobs(self, secret: str, sizes: Sequence[int], workers: int) -> list[Manifest]:
        make = partial(manifests.job, secret=secret, pod=self._pod, agent=self._agent, excluded=self._excluded)
        return [make(f"{self._prefix}-{secrets.token_hex(3)}", workers=workers, size=size) for size in sizes]

    def _preview(self, sizes: Sequence[int], workers: int) -> str:
        """Return the manifests that would be applied, with each secret value replaced by its key in upper case."""
        hidden = {name: name.upper() for name in (TOKEN, JOIN, POD, *self._agent.environment)}
        items = [manifests.secret(self._prefix, hidden), *self._jobs(self._prefix, sizes, workers)]
        return manifests.together(items, self._options.get("namespace"))

    def _delete(self, *what: str) -> None:
        self._kubectl.run("delete", *what, "--ignore-not-found", "--wait=false")

    def _patch(self, kind: str, name: str, change: Manifest) -> None:
        self._kubectl.run("patch", kind, name, "--type=merge", f"--patch={json.dumps(change)}")

    def _expire(self, pod: str) -> None:
        """End a pod gracefully, and keep it and its output in the cluster. `pod` is "" if there is none."""
        with suppress(NotFound):
            if pod:
                self._patch("pod", pod, {"spec": {"activeDeadlineSeconds": STOP_DEADLINE_S}})

    # ---------------------------------------------------------------- the agents in the cluster

    def _list(self) -> Mapping[str, Agent]:
        return pod_status.agents(
            self._kubectl.run("get", "jobs,pods", manifests.selector(self._secret), "--output=json")
        )

    def _look(self) -> None:
        """Refresh the agents' states, copy their output, and release what ended agents hold."""
        self._known = {name: self._unless_hopeless(name, agent) for name, agent in self._list().items()}
        self._has_run = {
            name for name, one in self._known.items() if one.group and (one.has_output or name in self._has_run)
        }
        self._outputs.update(self._known)
        ended = {name: one for name, one in self._known.items() if one.state is None}
        if self._has_taken_over:  # the submitting host has yet to read their output
            done = {name for name, agent in ended.items() if not agent.has_output}
        else:
            lost = {name for name, one in ended.items() if one.holds_node and self._outputs.is_unreadable(name)}
            done = lost | {*filter(self._outputs.is_complete, ended)}
        needed = {one.group or name for name, one in self._known.items() if name not in done}
        if jobs := sorted({ended[name].group or name for name in done} - needed - self._deleted):
            self._delete("jobs", *jobs)
            self._deleted.update(jobs)
        for name, agent in ended.items():  # what stays in the cluster must not hold a node
            stays = agent.group in needed or (self._has_taken_over and name not in done)
            if stays and (agent.holds_node or not agent.has_output) and agent.pod not in self._expired:
                with suppress(ConfigurationError):  # a user who may not patch pods must still get replacements
                    self._expire(agent.pod)
                    self._expired.add(agent.pod)

    def _unless_hopeless(self, name: str, agent: Agent) -> Agent:
        """Return `agent`, as ended if its container has failed to start for RETRY_S, or if a queue has evicted it."""
        if name in self._has_run and not agent.pod:  # a suspended Job would start it again under the same name
            return replace(agent, state=None, why=pod_status.DELETED)
        if not agent.is_failing:
            return agent
        failing_s = time.monotonic() - self._failing_since.setdefault(name, time.monotonic())
        return replace(agent, state=None) if failing_s >= RETRY_S else agent


def is_pod_replaced(name: str) -> bool:
    """Return whether the pod `name` is being evicted, and its Job will start another one. Raises OrchError.

    `orch run` receives SIGTERM both when its pod is evicted, and when the pod is deleted with its Job. Only an
    eviction, a preemption or a node's shutdown gives the pod the condition DisruptionTarget, which Kubernetes sets
    before it sends the signal.
    """
    kubectl = Kubectl((), EVICTION_ANSWER_S)  # the pod's own namespace, which need not be that of the workers
    pod = json.loads(kubectl.run("get", "pod", name, "--output=json"))
    owner = next((one for one in pod["metadata"].get("ownerReferences", []) if one["kind"] == "Job"), None)
    if owner is None or "DisruptionTarget" not in _conditions(pod):
        return False
    job = json.loads(kubectl.run("get", "job", owner["name"], "--output=json"))
    is_deleted = job["metadata"]["uid"] != owner["uid"] or "deletionTimestamp" in job["metadata"]
    is_ending = job["spec"].get("suspend") or _conditions(job) & {"FailureTarget", "Failed"}
    has_retries = job.get("status", {}).get("failed", 0) < job["spec"]["backoffLimit"]
    return bool(has_retries and not is_deleted and not is_ending)


def _conditions(item: Manifest) -> set[str]:
    return {one["type"] for one in item.get("status", {}).get("conditions", []) if one["status"] == "True"}


def _kubectl(options: Mapping[str, str], *names: str) -> Kubectl:
    return Kubectl([f"--{name}={options[name]}" for name in names if name in options])


def _lines(addresses: Sequence[str]) -> str:
    return "".join(f"{address}\n" for address in addresses)
