"""The Ray launcher, which runs each agent in a named, detached actor.

The actor outlives the command that started it, and a later command finds it again by name.
"""

import hashlib
import secrets
import shlex
import time
from collections.abc import Mapping
from typing import Any

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_launch_ray.driver import Driver
from orch_launch_ray.request import Request

PREFIX = "ray-"  # of an agent's name; the suffix is random, because an earlier run's agent may survive on a lost node
ENDED = "ended"
SILENT_S = 60.0  # a cluster that has not answered for this long counts as gone
LOST_S = 180.0  # Ray kills what runs on a lost node, as observed within two minutes of a network failure


class Ray(Launcher):
    """A launcher that runs each agent in its own Ray actor."""

    def __init__(self, driver: Driver, request: Request, agent: AgentCommand) -> None:
        self._driver, self._request, self._agent = driver, request, agent
        self._is_taken_up = False
        self._answered_at = time.monotonic()
        self._ended: set[str] = set()
        self._lost_at: dict[str, float] = {}

    def room(self, workers: int) -> int:
        return self._request.room()

    def neighbour(self) -> str:
        return str(self._driver.ask("neighbour"))

    def start(self, count: int, workers: int) -> None:
        reserved = self._request.reserved(workers)
        if not self._request.waits and not self._ask("has_room", reserved=reserved):
            raise ConfigurationError(
                f"no node of this Ray cluster has {_listed(reserved)}: ask for less, or add --on-opt wait=yes if the "
                f"cluster will grow"
            )
        for _ in range(count):
            name = f"{PREFIX}{secrets.token_hex(3)}"
            argv = self._agent.argv(name, workers)
            self._ask("start", name=name, argv=argv, directory=self._agent.directory, reserved=reserved)

    def agents(self) -> Mapping[str, AgentState]:
        try:
            states = self._ask("look")
        except OrchError:
            if time.monotonic() - self._answered_at < SILENT_S:
                raise
            return {}  # orch then asks for new agents, and the user sees why that fails
        self._answered_at = time.monotonic()
        self._ended = {name for name, state in states.items() if state == ENDED}
        return {name: AgentState(state) for name, state in states.items() if state != ENDED}

    def is_dead(self, name: str) -> bool:
        if not name.startswith(PREFIX):
            return False
        return name in self._ended or time.monotonic() - self._lost_at.setdefault(name, time.monotonic()) >= LOST_S

    def stop(self, name: str) -> None:
        self._ask("stop", name=name)

    def preview(self, count: int, workers: int) -> str:
        reserved = _listed(self._request.reserved(workers))
        command = shlex.join(self._agent.argv(f"{PREFIX}ID", workers))
        return "\n".join([f"an actor with {reserved}: {command}"] * count)

    def close(self) -> None:
        self._ask("close")
        self._driver.close()

    def _ask(self, method: str, **arguments: object) -> Any:
        """Call a method of `Cluster`, first selecting this job if that has not happened yet.

        The selection is lazy because the token file is only certain to exist when the first agent is needed. The job's
        Ray namespace includes a hash of the token, because other users may have a job of the same name.
        """
        if not self._is_taken_up:
            token = self._agent.token_file.read_text().strip()
            job = f"orch-{self._agent.job}-{hashlib.sha256(token.encode()).hexdigest()[:8]}"
            environment = {**self._agent.environment, "ORCH_TOKEN": token}
            self._driver.begin_with("take_up", job=job, outputs=str(self._agent.outputs), environment=environment)
            self._is_taken_up = True
        return self._driver.ask(method, **arguments)


def _listed(reserved: Mapping[str, float]) -> str:
    return ", ".join(f"{name}={number:g}" for name, number in reserved.items() if number)
