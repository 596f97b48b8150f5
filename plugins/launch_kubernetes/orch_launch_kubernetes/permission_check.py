"""The check that a pod's service account may start and stop the agents of its job."""

import json

from orch_core.contracts.errors import ConfigurationError
from orch_launch_kubernetes.kubectl import Kubectl

NEEDED = (  # API group, resource, verbs
    ("batch", "jobs", ("list", "create", "patch", "delete")),
    ("", "secrets", ("patch",)),
    ("", "pods", ("list", "patch")),
)


def check(kubectl: Kubectl, namespace: str) -> None:
    """Raise ConfigurationError if the user of `kubectl` lacks a permission in `namespace` that a launcher needs."""
    wanted = [
        {"namespace": namespace, "group": group, "resource": resource, "verb": verb}
        for group, resource, verbs in NEEDED
        for verb in verbs
    ]
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview"}
    items = [{**review, "spec": {"resourceAttributes": one}} for one in wanted]
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    answers = kubectl.run(
        "create", "--validate=false", "-f-", "--output=jsonpath={.status.allowed} ", text=text
    ).split()
    if len(answers) != len(wanted):
        raise ConfigurationError(f"kubectl has not reported this pod's permissions: it printed {answers}")
    lacking = [
        f"{one['verb']} {one['resource']}" for one, answer in zip(wanted, answers, strict=True) if answer != "true"
    ]
    if lacking:
        raise ConfigurationError(
            f"this pod may not {', '.join(lacking)}: use --on-opt service-account=NAME with the role in the README of "
            f"orch-launch-kubernetes"
        )
