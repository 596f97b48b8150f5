"""A helper process, run with ``python -m``, that connects to Ray and executes commands from its input.

Each input line calls a method of :class:`Cluster`, as in `["stop", {"name": "ray-1"}]`. Each output line is an answer:
`["done", RESULT]`, `["refused", MESSAGE]` or `["failed", MESSAGE]`, after which a later attempt may succeed. This is a
separate process because the Ray library exits its process if the cluster does not answer for a minute, takes over
signal handling, and prints to the terminal.
"""

import json
import logging
import os
import secrets
import sys
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import ray
from ray._private.state import available_resources_per_node
from ray.exceptions import ActorUnavailableError, AuthenticationError, GetTimeoutError, RayError
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from orch_launch_ray import agent_actor, placement, store_actor
from orch_launch_ray.store_actor import ENDED, LOST, RUNNING, group_of

PENDING = "pending"  # like RUNNING, a value of AgentState
ON_HEAD = "node:__internal_head__"  # a resource that only the head has
RESOURCE_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus"}
ANSWER_S = 5.0
STORE_S = 30.0  # the store's process may still be starting
COPY_S = 2.0  # one call copies output for about this long
ENDS_KEPT = 256
TAIL_SIZE = 4096  # how much of an ended agent's output a launcher on a worker host reads
REASONS = ("The actor is dead because ", "The actor died because ")  # prefixes of the informative line of an error
CRASHED = "its worker process has died"  # the node is still up, and the agent died with the actor

NODE_ID = "ray.io/node-id"  # a label of every node


class Refused(Exception):
    """An error whose message tells the user what to do."""


class Cluster:
    """The manager of one job's agents, each in a Ray actor.

    Call :meth:`connect` first, and :meth:`take_up` before any method that concerns agents.
    """

    def __init__(self) -> None:
        self._job = ""
        self._outputs = Path()
        self._copies_all = True
        self._actors: dict[str, Any] = {}  # by name, the store too
        self._addresses: dict[str, str] = {}  # where each live agent runs or is expected to
        self._ended: deque[str] = deque(maxlen=ENDS_KEPT)  # where the newest agents that have ended ran

    def connect(self, address: str) -> None:
        try:
            ray.init(address=address, log_to_driver=False, logging_level=logging.CRITICAL)
        except AuthenticationError:
            raise
        except ConnectionError as error:
            raise Refused(
                "this host is in no Ray cluster: type the command on one that is, or let this one join with `ray start`"
            ) from error
        for module in (agent_actor, store_actor):  # nodes need not have this plugin installed
            ray.cloudpickle.register_pickle_by_value(module)

    def neighbour(self) -> str:
        """Return the address of a live node other than this one, or this node's address if there is no other."""
        own = ray.util.get_node_ip_address()
        addresses = [node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]]
        return str(next((address for address in addresses if address != own), own))

    def take_up(self, job: str, outputs: str, copies_all: bool) -> bool:
        """Select a job, and return whether the cluster has its store.

        `job` is the job's Ray namespace, and `outputs` is the folder for the agents' output. Without `copies_all`, only
        the end of an ended agent's output is copied, which explains a failed start.
        """
        self._job = job
        self._outputs = Path(outputs)
        self._copies_all = copies_all
        self._actors.clear()
        self._addresses.clear()
        return store_actor.NAME in self._list()

    def has_room(self, reserved: Mapping[str, float]) -> bool:
        """Return whether some live node would have the `reserved` resources if nothing else ran on it."""
        return any(placement.fits(reserved, node["Resources"]) for node in ray.nodes() if node["Alive"])

    def start(
        self,
        agents: Mapping[str, Sequence[Any]],
        reserved: Mapping[str, float],
        settings: Sequence[Any],
        excluded: Sequence[str],
        is_group: bool,
    ) -> None:
        """Create a detached actor for each agent. Ray must not restart them, because orch replaces lost agents itself.

        `agents` has the remaining arguments of each `Host`, by name, and `settings` those of `Store.configure`.
        `excluded` are the addresses of nodes to avoid. With `is_group`, the agents get all their nodes or none.
        """
        lasting = {"namespace": self._job, "lifetime": "detached"}
        on_head = {"num_cpus": 0, "resources": {ON_HEAD: 0.001}}
        made = ray.remote(store_actor.Store).options(
            name=store_actor.NAME, get_if_exists=True, max_restarts=-1, max_task_retries=-1, **on_head, **lasting
        )
        self._actors[store_actor.NAME] = made.remote(f"{self._job}-{secrets.token_hex(8)}")
        self._call("configure", *settings)
        unwanted = {node["NodeID"] for node in ray.nodes() if node["NodeManagerAddress"] in excluded}
        in_bundles = self._find_bundles([*agents], reserved, unwanted, is_group=is_group)
        options = {word: reserved[resource] for resource, word in RESOURCE_OPTIONS.items()}
        others = {resource: number for resource, number in reserved.items() if resource not in RESOURCE_OPTIONS}
        nodes = [node for node in _nodes() if node.id not in unwanted]
        for name, arguments in agents.items():
            where = {"scheduling_strategy": in_bundles.get(name) or self._place(name, nodes, reserved)}
            if unwanted and name not in in_bundles:
                where["label_selector"] = _node_selector(unwanted)
            made = ray.remote(agent_actor.Host).options(
                name=name, max_restarts=0, resources=others, **where, **options, **lasting
            )
            self._actors[name] = made.remote(self._job, name, *arguments, excluded)

    def configure(self, settings: Sequence[Any]) -> None:
        """Call `Store.configure`, unless no agent has been started yet."""
        if store_actor.NAME in self._list():
            self._call("configure", *settings)

    def look(self) -> Mapping[str, str]:
        """Copy the agents' new output to their files, and return each agent's state. Lost agents are left out."""
        alive = self._list()
        if store_actor.NAME not in alive:
            return dict.fromkeys(alive, PENDING)
        known = self._call("agents")
        running = {name for name, (state, _, _) in known.items() if state == RUNNING}
        if missing := (running | (self._actors.keys() - known.keys())) - alive:
            for name in missing - self._list():  # another launcher may have created it since the first list
                self._report_death(name)
            known = self._call("agents")
        self._copy(known)
        states = dict.fromkeys(alive - {store_actor.NAME}, PENDING) | {name: one[0] for name, one in known.items()}
        addresses = self._addresses | {name: one[1] for name, one in known.items()}
        living = {name: at for name, at in addresses.items() if states.get(name) in (PENDING, RUNNING)}
        self._ended += [addresses[name] for name in self._addresses.keys() - living.keys()]
        self._addresses = living
        self._actors = {name: actor for name, actor in self._actors.items() if name in alive or name not in known}
        return {name: state for name, state in states.items() if state != LOST}

    def collect(self) -> bool:
        """Copy the agents' new output to their files, and return whether more is waiting."""
        return store_actor.NAME in self._list() and self._copy(self._call("agents"))

    def stop(self, names: Collection[str]) -> Sequence[str]:
        """Cancel pending agents among `names`, ask the others to shut down, and return those that do not answer."""
        alive = self._list()
        asked = {}
        for name in alive & {*names}:
            if store_actor.NAME in alive and self._call("cancel", name):
                ray.kill(self._actors[name])
            else:
                asked[name] = self._actors[name].stop.remote()
        # A call that has not been delivered is lost when this process exits.
        silent = ray.wait([*asked.values()], num_returns=len(asked), timeout=ANSWER_S)[1] if asked else []
        return [name for name, answer in asked.items() if answer in silent]

    def close(self) -> None:
        """Stop all agents, copy their last output, and delete the store. Actors that answer exit by themselves."""
        for name in self.stop(self._list() - {store_actor.NAME}):
            ray.kill(self._actors[name])
        deadline = time.monotonic() + ANSWER_S
        while self._list() - {store_actor.NAME} and time.monotonic() < deadline:
            time.sleep(agent_actor.LOOK_S)
        if store_actor.NAME in self._list():
            self.collect()
            self._call("delete")
            ray.kill(self._actors.pop(store_actor.NAME))

    def _list(self) -> set[str]:
        """Return the names of the job's pending and running actors, whoever created them, and keep their handles."""
        everywhere = ray.util.list_named_actors(all_namespaces=True)
        names = {found["name"] for found in everywhere if found["namespace"] == self._job}
        if store_actor.NAME not in names:
            self._actors.pop(store_actor.NAME, None)
        for name in names - self._actors.keys():
            with suppress(ValueError):  # it has just exited
                self._actors[name] = ray.get_actor(name, namespace=self._job)
        return names & self._actors.keys()

    def _call(self, method: str, *arguments: object) -> Any:
        return ray.get(getattr(self._actors[store_actor.NAME], method).remote(*arguments), timeout=STORE_S)

    def _find_bundles(
        self, names: Sequence[str], reserved: Mapping[str, float], excluded: Collection[str], *, is_group: bool
    ) -> Mapping[str, object]:
        """Return the scheduling strategies of the new agents that run in a placement group, by name."""
        found = self._reuse_bundles(names, excluded)
        rest = [name for name in names if name not in found]
        return found | (self._create_group(rest, reserved, excluded) if is_group and len(rest) > 1 else {})

    def _reuse_bundles(self, names: Sequence[str], excluded: Collection[str]) -> dict[str, object]:
        """Give vacant bundles to as many of the agents `names` as possible, and return their scheduling strategies.

        The bundle of a lost node counts, because Ray moves it to another.
        """
        strategies: dict[str, object] = {}
        for group, index in self._call("vacant_bundles"):
            node = placement_group_table(group_of(group))["bundles_to_node_id"].get(index)
            if len(strategies) < len(names) and node not in excluded:
                name = names[len(strategies)]
                if self._call("take_bundle", group, index, name):
                    strategies[name] = PlacementGroupSchedulingStrategy(group_of(group), index)
        return strategies

    def _create_group(
        self, names: Sequence[str], reserved: Mapping[str, float], excluded: Collection[str]
    ) -> dict[str, object]:
        """Create a placement group with a bundle for each of the agents `names`, and return their strategies.

        A placement group reserves the resources of all its agents at once, or not at all.
        """
        bundle = {resource: number for resource, number in reserved.items() if number}
        selectors = [{**nodes}] * len(names) if (nodes := _node_selector(excluded)) else None
        group = placement_group([bundle] * len(names), "SPREAD", lifetime="detached", bundle_label_selector=selectors)
        try:
            self._call("add_group", group.id.hex(), names)
        except BaseException:
            remove_placement_group(group)  # nothing else knows it
            raise
        return {name: PlacementGroupSchedulingStrategy(group, index) for index, name in enumerate(names)}

    def _place(self, name: str, nodes: Sequence[placement.Node], reserved: Mapping[str, float]) -> object:
        """Return a scheduling strategy that prefers a node without an agent, and accepts any node that has room."""
        taken = [*self._addresses.values()]
        own = ray.util.get_node_ip_address()
        node = placement.choose(nodes, reserved, taken, own, self._ended)
        if node is None:
            return "SPREAD"
        self._addresses[name] = node.address
        return NodeAffinitySchedulingStrategy(node.id, soft=True, _spill_on_unavailable=True)

    def _report_death(self, name: str) -> None:
        """Record in the store why an actor has died without reporting its end. Ray gives the reason to any caller."""
        reason = "its actor has died"
        try:
            if name in self._actors:
                ray.get(self._actors[name].stop.remote(), timeout=ANSWER_S)
        except ActorUnavailableError, GetTimeoutError:
            pass
        except RayError as error:
            reason = _reason(str(error))
        self._call("end", name, ENDED if CRASHED in reason else LOST, f"Ray says: {reason}\n")

    def _copy(self, known: Mapping[str, tuple[str, str, int]]) -> bool:
        """Copy output that the local files lack, and return whether some is left for the next call."""
        deadline = time.monotonic() + COPY_S
        for name, (state, _, size) in known.items():
            path = self._outputs / f"{name}.out"
            if self._copies_all:
                while (start := path.stat().st_size if path.exists() else 0) < size:
                    if time.monotonic() > deadline:
                        return True
                    _write_at(path, start, self._call("read", name, start))
            elif state != RUNNING and size and not path.exists():
                _write_at(path, 0, self._call("read", name, max(0, size - TAIL_SIZE)))
        return False


def _node_selector(excluded: Collection[str]) -> Mapping[str, str] | None:
    """Return the label _node_selector for all nodes but those whose IDs are `excluded`, or None if there are none."""
    return {NODE_ID: f"!in({','.join(sorted(excluded))})"} if excluded else None


def _nodes() -> Sequence[placement.Node]:
    free = available_resources_per_node()
    return [
        placement.Node(one["NodeID"], one["NodeManagerAddress"], free[one["NodeID"]], ON_HEAD in one["Resources"])
        for one in ray.nodes()
        if one["Alive"] and one["NodeID"] in free
    ]


def _write_at(path: Path, start: int, data: bytes) -> None:
    """Write `data` at an offset, so that two processes that copy the same output do not duplicate it."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.seek(start)
        file.write(data)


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
        except ActorUnavailableError, GetTimeoutError:
            answer = ["failed", "the actor that stores the job's output on the Ray head does not answer"]
        except (RayError, RuntimeError, ValueError) as error:
            answer = ["refused", f"Ray says: {' '.join(str(error).split())}"]
        except OSError as error:
            answer = ["failed", f"the agents' output cannot be copied: {error}"]
        print(json.dumps(answer), file=answers)


if __name__ == "__main__":
    main()
