"""A wrapper around the kubectl program, which handles the user's clusters and credentials."""

import json
import re
import shutil
import subprocess
from collections.abc import Sequence

from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable

ANSWER_S = 30.0
OF_LIBRARY = re.compile(r"[EIW]\d{4} ")  # debug lines from kubectl's logging library
OPENING = re.compile(r"^(error|Error from server( \(\w+\))?): ")
NO_CLUSTER = re.compile(r"[Uu]nable to connect|connection to the server|[Tt]imeout|timed out|deadline exceeded")
NO_USER = re.compile(r"Unauthorized|must be logged in")
NO_OBJECT = "Error from server (NotFound): "
NEEDED = (  # the API group, resource and verbs with which a pod's service account starts and stops agents
    ("batch", "jobs", ("list", "create", "patch", "delete")),
    ("", "secrets", ("patch",)),
    ("", "pods", ("list", "patch")),
)


class NotFound(ConfigurationError):
    """An error for a request about an object that the cluster does not have."""


class Kubectl:
    """A runner of kubectl commands that adds `options`, such as --context=NAME, to every call.

    `answer_s` limits each call. The constructor raises ConfigurationError if kubectl is not installed.
    """

    def __init__(self, options: Sequence[str], answer_s: float | None = None) -> None:
        if shutil.which("kubectl") is None:
            raise ConfigurationError("--on kubernetes needs the program kubectl, which is not installed here")
        self._command = ("kubectl", *options)
        self._answer_s = answer_s or ANSWER_S

    def run(self, *words: str, text: str = "") -> str:
        """Run kubectl with the arguments `words`, and return its output.

        `text` goes to standard input, which other users cannot see. Raises Unreachable if the cluster does not answer,
        and ConfigurationError for any other failure.
        """
        try:
            done = subprocess.run(
                [*self._command, *words],
                input=text,
                capture_output=True,
                text=True,
                timeout=self._answer_s,
                check=False,
                start_new_session=True,  # Ctrl-C is for orch
            )
        except subprocess.TimeoutExpired as error:
            raise _error("timeout") from error
        if done.returncode:
            raise _error(next((line for line in done.stderr.splitlines() if not OF_LIBRARY.match(line)), "nothing"))
        return done.stdout

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        """Start kubectl in the background, with its standard output connected to a pipe."""
        return subprocess.Popen(
            [*self._command, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )


def check_permissions(kubectl: Kubectl, namespace: str) -> None:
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


def _error(line: str) -> OrchError:
    message = OPENING.sub("", line)
    if line.startswith(NO_OBJECT):
        return NotFound(f"kubectl says: {message}")
    if NO_CLUSTER.search(message):
        return Unreachable(
            f"the cluster does not answer kubectl ({message}): choose another with --on-opt context=NAME"
        )
    if NO_USER.search(message):
        return ConfigurationError(f"the cluster does not know you ({message}): log in, until `kubectl get pods` works")
    if " is forbidden: User " in message:
        return ConfigurationError(
            f"you lack a permission in the cluster ({message}): ask for it, or choose another --on-opt namespace=NAME"
        )
    return ConfigurationError(f"kubectl says: {message}")
