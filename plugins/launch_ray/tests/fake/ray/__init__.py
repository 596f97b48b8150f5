"""A fake of the parts of Ray that the launcher uses, with actors as objects in this process.

It has two nodes, but only the resources of one.

Files in the folder FAKE_RAY record the requests and let a test control what happens.
"""

import json
import os
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

from ray.exceptions import ActorDiedError

HAS = {"CPU": 4.0, "GPU": 2.0}
ADDRESSES = ("10.0.0.1", "10.0.0.2")
_folder = Path(os.environ["FAKE_RAY"])
_actors = {}  # by namespace and name
_lock = threading.RLock()  # actors are called from several threads
_groups = []  # the options of each placement group, whose ID is its index
_starting = []  # the actor whose constructor runs


class _Actor:
    def __init__(self, made, options):
        self.made, self.options, self.object, self.is_dead = made, options, None, False

    def __getattr__(self, method):
        return SimpleNamespace(remote=lambda *arguments: self._do(method, arguments))

    def _do(self, method, arguments):
        with _lock:
            if self.is_dead:
                return None, ActorDiedError("The actor died.\n\tname: ray-1\nThe actor died because its node has died.")
            if method == "__ray_terminate__":
                return kill(self), None
            return getattr(self.object, method)(*arguments), None


def _schedule():
    """Give pending actors the free CPUs, and lose the agents' actors if a test asks for that."""
    for actor in [*_actors.values()]:
        taken = sum(other.options["num_cpus"] for other in _actors.values() if other.object is not None)
        if actor.options["num_cpus"] and (_folder / "lost").exists():
            actor.is_dead = True
            del _actors[actor.options["namespace"], actor.options["name"]]
        elif actor.object is None and taken + actor.options["num_cpus"] <= HAS["CPU"]:
            _starting[:] = [actor]
            actor.object = actor.made()


def init(address, **options):
    if said := os.environ.get("FAKE_RAY_SAYS"):
        raise (ConnectionError if "connect" in said else RuntimeError)(said)


def remote(kind):
    def options(**given):
        def make(*arguments):
            key = given["namespace"], given["name"]
            with _lock:
                if key not in _actors:
                    with (_folder / "made").open("a") as file:
                        print(json.dumps([given, arguments]), file=file)
                    _actors[key] = _Actor(lambda: kind(*arguments), given)
                    _schedule()
                return _actors[key]

        return SimpleNamespace(remote=make)

    return SimpleNamespace(options=options)


def get_actor(name, namespace):
    try:
        return _actors[namespace, name]
    except KeyError:
        raise ValueError(name) from None


def kill(actor):
    with _lock:
        actor.is_dead = True
        _actors.pop((actor.options["namespace"], actor.options["name"]), None)
        _schedule()


def wait(answers, *, num_returns, timeout):
    return answers, []


def get(answer, timeout):
    result, error = answer
    if error:
        raise error
    return result


def nodes():
    return [{"Alive": True, "NodeID": at, "NodeManagerAddress": at, "Resources": HAS} for at in ADDRESSES]


def get_runtime_context():
    """Return the runtime context of a new actor without GPUs."""
    return SimpleNamespace(get_accelerator_ids=lambda: {"GPU": []}, gcs_address="auto", current_actor=_starting[0])


def _list_named_actors(all_namespaces):
    with _lock:
        _schedule()
        (_folder / "actors").write_text(json.dumps([name for _, name in _actors]))
        return [{"namespace": space, "name": name} for space, name in _actors]


def _placement_group(bundles, strategy, **options):
    _groups.append({"bundles": bundles, **options})
    (_folder / "groups").write_text(json.dumps(_groups))
    return _group(str(len(_groups) - 1))


def _group(number):
    return SimpleNamespace(id=SimpleNamespace(hex=lambda: number))


def _remove_placement_group(group):
    _groups[int(group.id.hex())] = None
    (_folder / "groups").write_text(json.dumps(_groups))


def _module(name, **contents):
    sys.modules[f"ray.{name}"] = SimpleNamespace(**contents)
    return sys.modules[f"ray.{name}"]


cloudpickle = SimpleNamespace(register_pickle_by_value=lambda module: None)
util = _module("util", get_node_ip_address=lambda: ADDRESSES[0], list_named_actors=_list_named_actors)
_module(
    "util.scheduling_strategies",
    NodeAffinitySchedulingStrategy=lambda node, **options: node,
    PlacementGroupSchedulingStrategy=lambda group, index: f"group {group.id.hex()}, bundle {index}",
)
PlacementGroupID = SimpleNamespace(from_hex=str)
_module(
    "util.placement_group",
    PlacementGroup=_group,
    placement_group=_placement_group,
    placement_group_table=lambda group: {"bundles_to_node_id": dict(enumerate(ADDRESSES))},
    remove_placement_group=_remove_placement_group,
)
_module("_private.state", available_resources_per_node=lambda: dict.fromkeys(ADDRESSES, HAS))
