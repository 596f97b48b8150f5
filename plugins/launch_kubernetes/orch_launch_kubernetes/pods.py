"""Parsing of kubectl's JSON output into the states of a job's agents and the reasons for them."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from orch_core.contracts.launch import AgentState

JOB_NAME = "job-name"  # the label of a Job's pods, since the first version of Jobs
NO_IMAGE = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName")
HOPELESS = ("CreateContainerConfigError", "CreateContainerError", "RunContainerError")
GENERIC_REASONS = ("Completed", "Error")  # the agent's own output is more informative

Object = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Agent:
    """An agent's state as Kubernetes reports it. `why` explains why it is pending or has ended, or is "" if unknown."""

    state: AgentState | None  # None if the agent has ended or will never start
    pod: str = ""  # "" if there is no pod, or it will never start
    why: str = ""


def agents(text: str) -> Mapping[str, Agent]:
    """Parse `kubectl get jobs,pods --output=json` into agents, keyed by Job name.

    An agent whose Job was deleted is listed for as long as its pod exists.
    """
    items = json.loads(text)["items"]
    jobs = {item["metadata"]["name"]: _without_pod(item) for item in items if item["kind"] == "Job"}
    pods = [item for item in items if item["kind"] == "Pod"]
    return jobs | {pod["metadata"]["labels"][JOB_NAME]: _of(pod) for pod in pods}


def newest(text: str, about: Mapping[str, Agent]) -> str:
    """Return the message of the newest event about the given agents in `kubectl get events --output=json`, or ""."""
    names = {*about, *(agent.pod for agent in about.values())}
    events = [item for item in json.loads(text)["items"] if item["involvedObject"].get("name") in names]
    events.sort(key=lambda event: str(event["metadata"]["creationTimestamp"]))
    return _sentence(events[-1]["message"]) if events else ""


def _without_pod(job: Object) -> Agent:
    ended = [one for one in job["status"].get("conditions", []) if one["type"] in ("Complete", "Failed")]
    if not ended:
        return Agent(AgentState.PENDING)
    return Agent(None, why="its pod was deleted")


def _of(pod: Object) -> Agent:
    name, status = pod["metadata"]["name"], pod["status"]
    match status.get("phase"):
        case "Succeeded" | "Failed":
            return Agent(None, name, _end(status))
        case "Pending":
            return _pending(pod, name)
    return Agent(AgentState.RUNNING, name)


def _pending(pod: Object, name: str) -> Agent:
    if "deletionTimestamp" in pod["metadata"]:
        return Agent(None, why=f"its host {pod['spec'].get('nodeName', '')} is lost, or its pod was deleted")
    for container in _containers(pod["status"]):
        waiting = container["state"].get("waiting", {})
        reason, message = waiting.get("reason"), _sentence(waiting.get("message"))
        if reason in NO_IMAGE:
            advice = "check its name, and whether it needs --on-opt pull-secret=NAME"
            return Agent(None, why=f"the image {container['image']} cannot be pulled ({message}): {advice}")
        if reason in HOPELESS:
            return Agent(None, why=f"its container cannot start: {message or reason}")
    conditions = (one for one in pod["status"].get("conditions", []) if one["type"] == "PodScheduled")
    why = next((one.get("message", "") for one in conditions), "")
    return Agent(AgentState.PENDING, name, _sentence(why.partition(". ")[0]))


def _end(status: Object) -> str:
    """Return why a pod has ended, such as eviction, lack of memory or a missing program, or "" for an ordinary exit."""
    if status.get("reason"):
        return _sentence(f"{status['reason']}: {status.get('message', '')}")
    for container in _containers(status):
        ended = container["state"].get("terminated", {})
        if ended.get("reason", "Error") not in GENERIC_REASONS:
            return _sentence(f"its container has ended: {ended['reason']} {ended.get('message', '')}")
    return ""


def _containers(status: Object) -> list[Object]:
    return [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]


def _sentence(text: str | None) -> str:
    return " ".join((text or "").split()).rstrip(".: ")
