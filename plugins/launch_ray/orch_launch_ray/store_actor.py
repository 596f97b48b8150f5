"""The Ray actor that keeps what a job's launchers and agents share, so that none of them has to stay alive.

It runs on the head node, without which the cluster ends anyway, and reserves no CPU or GPU. Agents fetch their
environment and the coordinators' addresses from it, and send it their output. Everything is in files, so Ray may
restart the actor.

The store also knows which agent has which bundle of the job's placement groups. Ray cannot release one bundle, so the
next agent gets a vacant one, and the store removes a group when its last agent has ended.

Ray ships this module to the node by value, so it must not import orch, which the cluster's Python may lack.
"""

import json
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, remove_placement_group

NAME = "store"  # of the actor, in the job's namespace
KEPT_S = 7 * 24 * 3600.0  # the actor deletes its files and exits after this long without a call
LOOK_S = 60.0
READ_SIZE = 4 * 1024 * 1024

RUNNING = "running"
ENDED = "ended"  # the agent and its workers have certainly exited
LOST = "lost"  # Ray has given up on the agent's node, where its workers may still train


class Store:
    """A Ray actor that stores one job's settings and its agents' states and output in a temporary folder.

    `folder` is that folder's name, which other users must not be able to guess.
    """

    def __init__(self, folder: str) -> None:
        self._folder = Path(tempfile.gettempdir(), folder)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self._settings: dict[str, Any] = self._load("settings")
        self._agents: dict[str, dict[str, str]] = self._load("agents")
        self._groups: dict[str, list[str]] = self._load("groups")  # the agent of each bundle, by the group's ID
        self._used_at = time.monotonic()
        threading.Thread(target=self._expire, name="expire", daemon=True).start()

    def configure(self, environment: Mapping[str, str], coordinators: Sequence[str]) -> None:
        """Set the additional variables and the coordinators' addresses for agents that start from now on.

        The token is passed here because Ray's head stores an actor's constructor arguments, but not its calls.
        """
        self._settings = {"environment": environment, "coordinators": coordinators}
        self._save("settings", self._settings)

    def begin(self, name: str, address: str) -> Mapping[str, Any] | None:
        """Record that an agent starts on the node at `address`, and return the arguments of :meth:`configure`.

        Returns None if the agent must not start, because it was cancelled or the job is not configured yet.
        """
        if not self._settings or self._has_ended(name):
            return None
        self._set(name, state=RUNNING, address=address)
        return self._settings

    def add_group(self, group: str, names: Sequence[str]) -> None:
        """Record the agents for the bundles of a new placement group, which is given by its ID."""
        self._groups[group] = [*names]
        self._save("groups", self._groups)

    def vacant_bundles(self) -> Sequence[tuple[str, int]]:
        """Return the group and the index of each bundle whose agent has ended."""
        bundles = ((group, *one) for group, names in self._groups.items() for one in enumerate(names))
        return [(group, index) for group, index, name in bundles if self._has_ended(name)]

    def take_bundle(self, group: str, index: int, name: str) -> bool:
        """Give a vacant bundle to the agent `name`. Return False if its group has been removed meanwhile."""
        if group not in self._groups:
            return False
        self._groups[group][index] = name
        self._save("groups", self._groups)
        return True

    def cancel(self, name: str) -> bool:
        """Keep an agent from starting, and return False if it is too late for that."""
        if name in self._agents:
            return False
        self._set(name, state=ENDED)
        return True

    def append(self, name: str, start: int, data: bytes) -> int:
        """Add an agent's output from offset `start`, and return the offset at which the agent should continue."""
        self._used_at = time.monotonic()
        if name not in self._agents:  # the head has lost its files
            self._set(name, state=RUNNING)
        if self._agents[name]["state"] != RUNNING:
            return start + len(data)
        if start == self._size(name):
            self._write(name, data)
        return self._size(name)

    def end(self, name: str, state: str, note: str = "") -> None:
        """Record that an agent is ENDED or LOST, and add `note` to its output. Only the first call counts."""
        if not self._has_ended(name):
            self._write(name, note.encode())
            self._set(name, state=state)

    def agents(self) -> Mapping[str, tuple[str, str, int]]:
        """Return the state, the node's address and the size of the output of each agent that is no longer pending."""
        self._used_at = time.monotonic()
        return {name: (one["state"], one.get("address", ""), self._size(name)) for name, one in self._agents.items()}

    def read(self, name: str, start: int) -> bytes:
        """Return up to READ_SIZE bytes of an agent's output from offset `start`."""
        with self._output(name).open("rb") as file:
            return os.pread(file.fileno(), READ_SIZE, start)

    def delete(self) -> None:
        """Remove the placement groups and delete the files. The caller kills the actor next."""
        for group in [*self._groups]:
            self._remove_group(group)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _expire(self) -> None:
        while time.monotonic() < self._used_at + KEPT_S:
            time.sleep(LOOK_S)
        self.delete()
        ray.kill(ray.get_runtime_context().current_actor)

    def _set(self, name: str, **values: str) -> None:
        self._agents[name] = {**self._agents.get(name, {}), **values}
        self._save("agents", self._agents)
        for group in [group for group, names in self._groups.items() if all(map(self._has_ended, names))]:
            self._remove_group(group)
            self._save("groups", self._groups)

    def _has_ended(self, name: str) -> bool:
        return self._agents.get(name, {}).get("state", RUNNING) != RUNNING

    def _remove_group(self, group: str) -> None:
        remove_placement_group(group_of(group))
        del self._groups[group]

    def _write(self, name: str, data: bytes) -> None:
        with self._output(name).open("ab") as file:
            file.write(data)

    def _size(self, name: str) -> int:
        return self._output(name).stat().st_size if self._output(name).exists() else 0

    def _output(self, name: str) -> Path:
        return self._folder / f"{name}.out"

    def _load(self, name: str) -> Any:
        path = self._folder / f"{name}.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def _save(self, name: str, value: object) -> None:
        draft = self._folder / f"{name}.new"
        draft.write_text(json.dumps(value))
        draft.replace(self._folder / f"{name}.json")


def group_of(group: str) -> PlacementGroup:
    """Return the placement group with the hexadecimal ID `group`."""
    return PlacementGroup(ray.PlacementGroupID.from_hex(group))
