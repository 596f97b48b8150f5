"""The check of whether the pod in which `orch run` itself runs is being evicted, and not deleted with its Job.

The process receives SIGTERM in both cases. Only an eviction, a preemption or a node's shutdown gives the pod the
condition DisruptionTarget, which Kubernetes sets before it sends the signal.
"""

import json

from orch_launch_kubernetes.kubectl import Kubectl
from orch_launch_kubernetes.manifests import Manifest

VARIABLE = "ORCH_POD"  # the pod's name, which its manifest must supply: its host name may be another one
ANSWER_S = 4.0  # the pod's grace period is running


def is_replaced(name: str) -> bool:
    """Return whether the pod `name` is being evicted, and its Job will start another one. Raises OrchError."""
    kubectl = Kubectl((), ANSWER_S)  # the pod's own namespace, which need not be that of the workers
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
