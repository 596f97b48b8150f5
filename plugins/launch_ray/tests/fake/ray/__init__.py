"""A fake of the parts of Ray that the launcher uses, with one node and with actors as objects in this process.

Files in the folder FAKE_RAY record the requests and let a test control what happens.
"""

import json
import os
from pathlib import Path
from types import SimpleNamespace

from ray.exceptions import ActorDiedError

HAS = {"CPU": 4.0, "GPU": 2.0}
_folder = Path(os.environ["FAKE_RAY"])
_actors = {}  # by namespace and name


class _Actor:
    def __init__(self, made, options):
        self._made, self.options, self._object = made, options, None

    def __getattr__(self, method):
        return SimpleNamespace(remote=lambda *arguments: _Answer(self, method, arguments))

    def has_node(self):
        if self._object is None:
            others = [actor for actor in _actors.values() if actor is not self and actor._object is not None]
            taken = sum(actor.options["num_cpus"] for actor in others)
            if taken + self.options["num_cpus"] <= HAS["CPU"]:
                self._object = self._made()
        return self._object is not None

    def do(self, method, arguments):
        if (_folder / "lost").exists():
            raise ActorDiedError("The actor died.\n\tname: ray-1\nThe actor died because its node has died.")
        return getattr(self._object, method)(*arguments)


class _Answer:
    """The future result of an actor call, which runs once the actor has a node."""

    def __init__(self, actor, method, arguments):
        self._actor, self._method, self._arguments = actor, method, arguments
        self.is_ready()

    def is_ready(self):
        if not hasattr(self, "result") and self._actor.has_node():
            try:
                self.result = self._actor.do(self._method, self._arguments), None
            except ActorDiedError as error:
                self.result = None, error
        return hasattr(self, "result")


def init(address, **options):
    if said := os.environ.get("FAKE_RAY_SAYS"):
        raise (ConnectionError if "connect" in said else RuntimeError)(said)


def remote(kind):
    def options(**given):
        def make(*arguments):
            with (_folder / "made").open("a") as file:
                print(json.dumps([given, arguments]), file=file)
            actor = _actors[given["namespace"], given["name"]] = _Actor(lambda: kind(*arguments), given)
            return actor

        return SimpleNamespace(remote=make)

    return SimpleNamespace(options=options)


def get_actor(name, namespace):
    return _actors[namespace, name]


def kill(actor):
    del _actors[actor.options["namespace"], actor.options["name"]]


def wait(answers, *, num_returns=1, timeout):
    ready = [answer for answer in answers if answer.is_ready()]
    return ready, [answer for answer in answers if answer not in ready]


def get(answer):
    result, error = answer.result
    if error:
        raise error
    return result


def nodes():
    return [{"Alive": True, "NodeManagerAddress": address, "Resources": HAS} for address in ("10.0.0.1", "10.0.0.2")]


def get_runtime_context():
    """Return the runtime context of an actor without GPUs."""
    return SimpleNamespace(get_accelerator_ids=lambda: {"GPU": []})


cloudpickle = SimpleNamespace(register_pickle_by_value=lambda module: None)
util = SimpleNamespace(
    get_node_ip_address=lambda: "10.0.0.1",
    list_named_actors=lambda all_namespaces: [{"namespace": space, "name": name} for space, name in _actors],
)
