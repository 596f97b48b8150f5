"""A helper process, ``python -m orch_launch_ray.cluster``, that connects to Ray and executes commands from its input.

Each input line calls a method of :class:`Cluster`, as in `["stop", {"name": "ray-1"}]`. Each output line is an answer:
`["done", RESULT]` or `["refused", MESSAGE]`. This is a separate process because the Ray library exits its process if
the cluster does not answer for a minute, takes over signal handling, and prints to the terminal.
"""

import json
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import ActorUnavailableError, AuthenticationError, RayError

from orch_launch_ray import host

PENDING, RUNNING = "pending", "running"  # the values of AgentState
ENDED = "ended"  # certainly ended; agents that Ray has merely lost are not listed
RESOURCE_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus"}
ANSWER_S = 5.0
REASONS = ("The actor is dead because ", "The actor died because ")  # prefixes of the informative line of an error
CRASHED = "its worker process has died"  # the node is still up, and the agent died with the actor


class Refused(Exception):
    """An error whose message tells the user what to do."""


@dataclass(slots=True)
class Agent:
    """The Ray actor that hosts an agent, with its pending call and its state."""

    actor: Any
    answer: Any = None  # object reference for the pending call
    state: str = PENDING


class Cluster:
    """The manager of one job's agents, each in a Ray actor.

    Call :meth:`connect` first, and :meth:`take_up` before any method that concerns agents.
    """

    def __init__(self) -> None:
        self._job, self._outputs = "", Path()
        self._environment: Mapping[str, str] = {}
        self._agents: dict[str, Agent] = {}
        self._ended: set[str] = set()

    def connect(self, address: str) -> None:
        try:
            ray.init(address=address, log_to_driver=False, logging_level=logging.CRITICAL)
        except AuthenticationError:
            raise
        except ConnectionError as error:
            raise Refused(
                "this host is in no Ray cluster: type the command on one that is, or let this one join with `ray start`"
            ) from error
        ray.cloudpickle.register_pickle_by_value(host)  # nodes need not have this plugin installed

    def neighbour(self) -> str:
        """Return the address of a live node other than this one, or this node's address if there is no other."""
        own = ray.util.get_node_ip_address()
        addresses = [node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]]
        return str(next((address for address in addresses if address != own), own))

    def take_up(self, job: str, outputs: str, environment: Mapping[str, str]) -> None:
        """Select a job and adopt the actors that an earlier process started for it.

        `job` is the job's Ray namespace, `outputs` is the folder for the agents' output, and `environment` holds
        additional variables for the agents.
        """
        self._job, self._outputs, self._environment = job, Path(outputs), environment
        self._agents.clear()
        for found in ray.util.list_named_actors(all_namespaces=True):
            if found["namespace"] == job:
                self._add(found["name"], ray.get_actor(found["name"], namespace=job))
        self._wait(ANSWER_S)  # running actors answer at once

    def has_room(self, reserved: Mapping[str, float]) -> bool:
        """Return whether some live node would have the `reserved` resources if nothing else ran on it."""
        return any(
            all(node["Resources"].get(name, 0) >= number for name, number in reserved.items())
            for node in ray.nodes()
            if node["Alive"]
        )

    def start(self, name: str, argv: Sequence[str], directory: str, reserved: Mapping[str, float]) -> None:
        """Create a detached actor for an agent. Ray must not restart it, because orch replaces lost agents itself."""
        options = {word: reserved[resource] for resource, word in RESOURCE_OPTIONS.items()}
        others = {resource: number for resource, number in reserved.items() if resource not in RESOURCE_OPTIONS}
        actor = ray.remote(host.Host).options(
            name=name,
            namespace=self._job,
            lifetime="detached",
            max_restarts=0,
            scheduling_strategy="SPREAD",
            resources=others,
            **options,
        )
        self._add(name, actor.remote(argv, directory))

    def look(self) -> Mapping[str, str]:
        """Copy the agents' new output to their files, and return each agent's state, including agents known to have
        ended.
        """
        ready = self._wait(0)
        for name, agent in [*self._agents.items()]:
            if agent.answer in ready:
                self._handle_answer(name, agent)
        return {**dict.fromkeys(self._ended, ENDED), **{name: agent.state for name, agent in self._agents.items()}}

    def stop(self, name: str) -> None:
        if agent := self._agents.get(name):
            if agent.state == PENDING:
                self._end(name)
            else:
                agent.actor.stop.remote()

    def close(self) -> None:
        """Stop all agents, and let the actors of those that still run exit by themselves afterwards."""
        for name in [*self._agents]:
            self.stop(name)
        for agent in self._agents.values():
            agent.answer = agent.actor.leave.remote()
        self._wait(ANSWER_S)

    def _wait(self, timeout_s: float) -> Sequence[Any]:
        """Wait up to `timeout_s` for the actors' pending calls, and return the references of the completed ones."""
        answers = [agent.answer for agent in self._agents.values()]
        return ray.wait(answers, num_returns=len(answers), timeout=timeout_s)[0] if answers else []

    def _add(self, name: str, actor: Any) -> None:
        self._agents[name] = Agent(actor)
        self._ask(name, self._agents[name])

    def _ask(self, name: str, agent: Agent) -> None:
        output = self._output(name)
        size = output.stat().st_size if output.exists() else 0
        if agent.state == PENDING:
            agent.answer = agent.actor.run.remote(self._environment, size)
        else:
            agent.answer = agent.actor.read.remote(size)

    def _handle_answer(self, name: str, agent: Agent) -> None:
        try:
            data, has_ended = ray.get(agent.answer)
        except ActorUnavailableError:
            self._ask(name, agent)  # its node may answer again
        except RayError as error:
            reason = _reason(str(error))
            self._write(name, f"Ray says: {reason}\n".encode())
            self._end(name)
            if CRASHED not in reason:
                self._ended.discard(name)
        else:
            agent.state = RUNNING
            self._write(name, data)
            if has_ended:
                self._end(name)
            else:
                self._ask(name, agent)

    def _end(self, name: str) -> None:
        ray.kill(self._agents.pop(name).actor)
        self._ended.add(name)

    def _write(self, name: str, data: bytes) -> None:
        with self._output(name).open("ab") as file:
            file.write(data)

    def _output(self, name: str) -> Path:
        return self._outputs / f"{name}.out"


def _reason(text: str) -> str:
    """Return the line of a Ray error that gives the cause, or else the last line, as in a traceback."""
    lines = text.strip().splitlines()
    return next((line for line in lines if line.startswith(REASONS)), lines[-1])


def main() -> None:
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w", buffering=1)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # Ray prints there, too
    cluster = Cluster()
    for line in sys.stdin:
        method, arguments = json.loads(line)
        try:
            answer = ["done", getattr(cluster, method)(**arguments)]
        except Refused as error:
            answer = ["refused", str(error)]
        except (RayError, RuntimeError, ValueError) as error:
            answer = ["refused", f"Ray says: {' '.join(str(error).split())}"]
        print(json.dumps(answer), file=answers)


if __name__ == "__main__":
    main()
