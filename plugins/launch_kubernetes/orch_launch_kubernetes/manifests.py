"""The Kubernetes manifests of a job: a single-pod Job for each agent, and a Secret that the pods mount.

Agents are Jobs because administrators, autoscalers and queues know how to treat a Job's pods. The Job never starts a
second pod. orch decides how to replace a lost agent, and need not wait until Kubernetes gives up on a node.

Agents that must start together are the pods of one Indexed Job, which a queue such as Kueue admits as a whole. Each
index runs once, and its failure leaves the others alone.
"""

import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import MACHINE, AgentCommand
from orch_launch_kubernetes.kubectl import Kubectl

CONTAINER = "orch"
PART = "app.kubernetes.io/name"  # a label
OF = "app.kubernetes.io/instance"  # a label
TOKEN = "token"  # a key of the Secret
JOIN = "coordinators"  # likewise
FOLDER = "/run/orch"  # where the Secret's keys are mounted
POD = "pod"  # the Secret's key for the shared pod manifest, which launchers in pods read instead of the options
KEEPS_ENTRYPOINT = "keepsEntrypoint"  # a key of that manifest, which reaches no Job
SHARED_MEMORY = "/dev/shm"  # has 64 MB by default, which is too little for NCCL and for a DataLoader's workers
SCRATCH = "/orch"  # the working directory of agents that receive the script, unless the user chooses one
GRACE = "terminationGracePeriodSeconds"  # a field of a pod
GRACE_S = 30  # its default in Kubernetes
STOP_DEADLINE_S = 1  # an activeDeadlineSeconds that has passed, which ends a pod and keeps its output
KEPT_S = 7 * 24 * 3600  # how long an ended Job is kept if nothing deletes it
GONE_S = 10  # how long after a node is marked lost its pods are evicted, including those that never started
LOST = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")

OPTIONS = {  # all options except resources, which use their Kubernetes names
    "image": "NAME",
    "namespace": "NAME",
    "context": "NAME",
    "workdir": "PATH",
    "volume": "CLAIM:PATH",
    "node-selector": "LABEL=VALUE",
    "service-account": "NAME",
    "pull-secret": "NAME",
    "entrypoint": "keep",
    "env": "NAME,PATTERN*",
    "template": "FILE",
}
RESOURCES = ("cpu", "memory", "ephemeral-storage")  # and huge pages, and those with a slash: nvidia.com/gpu
GPU = "/gpu"  # nvidia.com/gpu, amd.com/gpu
APPARMOR = "container.apparmor.security.beta.kubernetes.io/"  # an annotation that ends with a container's name
TEMPORARY = {"emptyDir", "ephemeral", "secret", "configMap", "projected", "downwardAPI", "image"}  # kinds of volumes

STORAGE_RESOURCES = {
    "ORCH_STORAGE_LIMIT": "limits.ephemeral-storage",
    "ORCH_STORAGE_REQUEST": "requests.ephemeral-storage",
}
STORAGE_VOLUMES = "ORCH_STORAGE_VOLUMES"
QUANTITY = re.compile(r"(\+?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)([mkMGTPE]|[KMGTPE]i|)")
UNITS = {
    "m": 0.001,
    "": 1,
    **{letter: 1000**power for power, letter in enumerate("kMGTPE", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("KMGTPE", 1)},
}

Manifest = dict[str, Any]


def check(options: Mapping[str, str]) -> None:
    """Raise ConfigurationError if an `--on-opt` option is unknown or empty."""
    for name, value in options.items():
        if name not in OPTIONS and not _is_resource(name):
            known = ", ".join([*OPTIONS, *RESOURCES])
            raise ConfigurationError(
                f"--on-opt {name} is not known: use {known}, a resource such as nvidia.com/gpu or hugepages-2Mi, "
                f"or a template with whatever else a pod can have"
            )
        if not value:
            raise ConfigurationError(f"--on-opt {name}= is empty: it should be {name}={OPTIONS.get(name, 'NUMBER')}")
    if options.get("entrypoint", "keep") != "keep":
        raise ConfigurationError("--on-opt entrypoint can only be `keep`, which runs the agent through the image's")


def check_command(agent: AgentCommand) -> None:
    """Raise ConfigurationError if a pod cannot run `agent`."""
    if agent.prefix:
        raise ConfigurationError(
            "--agent-prefix does not work on Kubernetes, whose pods are containers already: leave it out; "
            "--on-opt entrypoint=keep runs the agent through the image's entry point"
        )
    if taken := sorted(agent.environment.keys() & {TOKEN, JOIN, POD}):
        raise ConfigurationError(f"the job's Secret uses the key {taken[0]} itself: give the variable another name")


def pod(options: Mapping[str, str], kubectl: Kubectl, agent: AgentCommand) -> Manifest:
    """Return the pod manifest that all agents share, without the command.

    The user's template overrides the other options, except `--grace`. Raises ConfigurationError if there is no image,
    or if an option or the template is invalid.
    """
    made: Manifest = {"apiVersion": "v1", "kind": "Pod", "spec": _spec(options)}
    if "template" in options:
        made = _with_template(made, options["template"], kubectl)
    if not _container(made).get("image"):
        raise ConfigurationError(
            "--on kubernetes needs an image that has orch and all that the script imports: --on-opt image=NAME"
        )
    spec = made["spec"]
    container = _container(made)
    spec[GRACE] = spec.get(GRACE, GRACE_S) if agent.grace_s is None else math.ceil(agent.grace_s)
    if "entrypoint" in options:
        made[KEEPS_ENTRYPOINT] = True
    mounted = {PurePosixPath(mount["mountPath"]) for mount in container.get("volumeMounts", [])}
    if PurePosixPath(SHARED_MEMORY) not in mounted and not spec.get("hostIPC"):
        _mount(made, "orch-shm", SHARED_MEMORY, {"emptyDir": {"medium": "Memory"}})
    if agent.sends_script and "workingDir" not in container:  # the image's own may be read-only
        container["workingDir"] = SCRATCH
        if PurePosixPath(SCRATCH) not in mounted:
            _mount(made, "orch-work", SCRATCH, {"emptyDir": {}})
    return made


def gpus(pod: Manifest) -> int:
    """Return the number of GPUs that the agent's container has in the manifest `pod`."""
    return _gpus(_container(pod))


def lasting_folders(pod: Manifest) -> list[str]:
    """Return the folders of the agent's container that are on volumes which outlive the pod."""
    lasting = {
        volume["name"] for volume in pod["spec"].get("volumes", []) if TEMPORARY.isdisjoint(volume) and len(volume) > 1
    }
    mounts = _container(pod).get("volumeMounts", [])
    return [mount["mountPath"] for mount in mounts if mount["name"] in lasting and not mount.get("readOnly")]


def job(
    name: str,
    secret: str,
    pod: Manifest,
    agent: AgentCommand,
    workers: int,
    *,
    size: int = 1,
    excluded: Collection[str] = (),
) -> Manifest:
    """Return the Job manifest that runs the agent `name` on no `excluded` node, based on the shared manifest `pod`.

    With a `size` above 1 the Job runs that many agents, which are called `name`-0, `name`-1 and so on.
    """
    made: Manifest = json.loads(json.dumps(pod))
    container = _container(made)
    files = ["--token-file", f"{FOLDER}/{TOKEN}", "--join", f"{FOLDER}/{JOIN}"]  # the last --join counts
    argv = agent.argv(f"{name}-$(JOB_COMPLETION_INDEX)" if size > 1 else name, workers)
    container.pop("args", None)  # a template's would be appended to the agent's command
    python = agent.python if agent.is_python_chosen else "python3"
    container["args" if pod.get(KEEPS_ENTRYPOINT) else "command"] = [python, *argv[1:], *files]
    variables = [_variable(variable, secret) for variable in agent.environment]
    machine = {"name": MACHINE, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    storage = storage_variables(made["spec"], container)
    container["env"] = [*variables, machine, *storage, *container.get("env", [])]
    resources = container.setdefault("resources", {})
    if "cpu" not in resources.get("limits", {}):  # otherwise the request defaults to the limit
        resources.setdefault("requests", {}).setdefault("cpu", str(agent.cpus_for(workers)))
    items = [{"key": key, "path": key} for key in (TOKEN, JOIN)]
    _mount(made, TOKEN, FOLDER, {"secret": {"secretName": secret, "items": items}})
    made["spec"].setdefault("affinity", {}).setdefault("podAntiAffinity", _apart(secret))
    if excluded:
        _keep_off(made["spec"]["affinity"], excluded)
    metadata = made.get("metadata", {})
    labels = {**metadata.get("labels", {}), **_labels(secret)}  # also for the Job, where queues such as Kueue read them
    group = {"completionMode": "Indexed", "completions": size, "parallelism": size, "backoffLimitPerIndex": 0}
    spec = {
        **(group if size > 1 else {"backoffLimit": 0}),
        "ttlSecondsAfterFinished": KEPT_S,
        "template": {"metadata": {**metadata, "labels": labels}, "spec": made["spec"]},
    }
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "labels": labels}, "spec": spec}


def secret(name: str, values: Mapping[str, str]) -> Manifest:
    """Return the Secret manifest for `values`: TOKEN, JOIN, POD, and environment variables, which may be secret."""
    metadata = {"name": name, "labels": _labels(name)}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": dict(values)}


def together(manifests: Sequence[Manifest], namespace: str | None) -> str:
    """Return `manifests` as one JSON list for `kubectl apply`, in `namespace` or, for None, in kubectl's default."""
    for manifest in manifests:
        manifest["metadata"] |= {"namespace": namespace} if namespace else {}
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}, indent=2)


def selector(secret: str) -> str:
    """Return the kubectl option that selects all objects of the job whose Secret is named `secret`."""
    return "--selector=" + ",".join(f"{label}={value}" for label, value in _labels(secret).items())


def storage_variables(spec: Manifest, container: Manifest) -> list[Manifest]:
    """Return the `env` entries for `container` of the pod with this `spec`, except those that a template has set.

    The variables tell the pod's checkpoint store how much it may write before the pod is evicted. A namespace or GKE
    Autopilot may add a limit after orch has submitted the manifest, so the values come from the downward API. The
    README of orch-checkpoint-local defines the variables.
    """
    sizes = {volume["name"]: _size_limit(volume) for volume in spec.get("volumes", [])}
    mounts = {mount["mountPath"]: sizes.get(mount["name"]) for mount in container.get("volumeMounts", [])}
    entries: list[Manifest] = [
        {"name": name, "valueFrom": {"resourceFieldRef": {"resource": resource}}}
        for name, resource in STORAGE_RESOURCES.items()
    ]
    entries.append({"name": STORAGE_VOLUMES, "value": json.dumps(mounts)})
    taken = {entry["name"] for entry in container.get("env", [])}
    return [entry for entry in entries if entry["name"] not in taken]


def _size_limit(volume: Manifest) -> int | None:
    """Return a volume's own limit in bytes, 0 if it has none, or None if it does not count as ephemeral storage."""
    is_empty_dir = "emptyDir" in volume or volume.keys() == {"name"}  # the default kind
    settings = volume.get("emptyDir") or {}
    if not is_empty_dir or settings.get("medium"):
        return None
    quantity = QUANTITY.fullmatch(str(settings.get("sizeLimit") or 0))
    if quantity is None:
        raise ConfigurationError(f"the sizeLimit of the volume {volume['name']} should look like 20Gi")
    return int(float(quantity[1]) * UNITS[quantity[2]])


def _with_template(base: Manifest, file: str, kubectl: Kubectl) -> Manifest:
    """Merge a template into `base`. Its only container, or else the one called CONTAINER, runs the agent."""

    def merge(into: Manifest) -> str:
        return kubectl.run("patch", "--local", "-f-", f"--patch-file={file}", "--output=json", text=json.dumps(into))

    containers = json.loads(merge({**base, "spec": {"containers": []}}))["spec"].get("containers") or []
    names = [one.get("name", "") for one in containers]
    own = _container(base)
    if len(names) == 1:
        own["name"] = names[0]  # kubectl merges containers by name
    elif names and CONTAINER not in names and ("image" not in own or any(map(_gpus, containers))):
        raise ConfigurationError(
            f"{file} has the containers {', '.join(names)}: give the one that should train the name {CONTAINER}"
        )
    return _renamed(merge(base), own["name"])


def _renamed(text: str, name: str) -> Manifest:
    """Parse a pod in which the container `name` becomes CONTAINER, also where other fields refer to it."""

    def follow(part: Manifest) -> Manifest:
        if APPARMOR + name in part:
            part[APPARMOR + CONTAINER] = part.pop(APPARMOR + name)
        references = ("containerName", "kubectl.kubernetes.io/default-container")
        return part | {key: CONTAINER for key in references if part.get(key) == name}

    made: Manifest = json.loads(text, object_hook=follow)
    next(one for one in made["spec"]["containers"] if one["name"] == name)["name"] = CONTAINER
    return made


def _gpus(container: Manifest) -> int:
    resources = container.get("resources", {})
    asked = {**resources.get("requests", {}), **resources.get("limits", {})}
    return max((int(count) for name, count in asked.items() if name.endswith(GPU) and str(count).isdigit()), default=0)


def _spec(options: Mapping[str, str]) -> Manifest:
    resources = {name: value for name, value in options.items() if _is_resource(name)}
    claims = [_claim(text) for text in _listed(options, "volume")]
    container = {
        "name": CONTAINER,
        "image": options.get("image"),
        "workingDir": options.get("workdir"),
        "resources": {
            "requests": {name: value for name, value in resources.items() if name == "cpu"},
            # requests default to the limits
            "limits": {name: value for name, value in resources.items() if name != "cpu"},
        },
        "volumeMounts": [{"name": claim, "mountPath": path} for claim, path in claims],
    }
    labels = (text.partition("=") for text in _listed(options, "node-selector"))
    spec = {
        "restartPolicy": "Never",
        "serviceAccountName": options.get("service-account"),
        "imagePullSecrets": [{"name": name} for name in _listed(options, "pull-secret")],
        "nodeSelector": {label: value for label, _, value in labels},
        "tolerations": [
            {"key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": GONE_S} for taint in LOST
        ],
        "volumes": [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in dict(claims)],
        "containers": [{name: value for name, value in container.items() if value}],
    }
    return {name: value for name, value in spec.items() if value}


def _apart(secret: str) -> Manifest:
    """Return an anti-affinity rule that prefers nodes without an agent of this job. A lost node still has one."""
    term = {"labelSelector": {"matchLabels": _labels(secret)}, "topologyKey": "kubernetes.io/hostname"}
    return {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]}


def _keep_off(affinity: Manifest, nodes: Collection[str]) -> None:
    """Add `nodes` to what a pod must avoid. A node need only match one term, and a rule may only have one name."""
    required = affinity.setdefault("nodeAffinity", {}).setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
    rules = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in sorted(nodes)]
    for term in required.setdefault("nodeSelectorTerms", [{}]):
        term["matchFields"] = [*term.get("matchFields", []), *rules]


def _container(pod: Manifest) -> Manifest:
    containers: list[Manifest] = pod["spec"]["containers"]
    return next(one for one in containers if one["name"] == CONTAINER)


def _variable(name: str, secret: str) -> Manifest:
    return {"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": name}}}


def _mount(pod: Manifest, name: str, path: str, source: Manifest) -> None:
    pod["spec"].setdefault("volumes", []).append({"name": name, **source})
    _container(pod).setdefault("volumeMounts", []).append({"name": name, "mountPath": path})


def _labels(secret: str) -> Mapping[str, str]:
    return {PART: "orch", OF: secret}


def _claim(text: str) -> tuple[str, str]:
    claim, colon, path = text.partition(":")
    if not claim or not path.startswith("/"):
        raise ConfigurationError(f"--on-opt volume={text} is wrong: it should look like CLAIM:/PATH")
    return claim, path


def _listed(options: Mapping[str, str], name: str) -> Sequence[str]:
    return [text for text in options.get(name, "").split(",") if text]


def _is_resource(name: str) -> bool:
    return name in RESOURCES or name.startswith("hugepages-") or "/" in name
