"""Tests that orch can read a container of the script's while one of the script's threads changes it."""

import sys
from collections import OrderedDict, deque
from itertools import count
from types import SimpleNamespace

import pytest
import torch

from orch_runtime.worker.state.packing import Packer, unpack
from orch_runtime.worker.variables.object_changes import Snapshot, detached
from orch_runtime.worker.variables.script_state import fingerprint_of
from orch_runtime.worker.variables.script_variables import ScriptObjects

PERIOD = 11  # additions, after which the thread removes them all
CONTAINERS = {  # how to create one, to add a numbered item, and to remove it
    "dictionary": (dict, lambda box, n: box.update({n: [n]}), lambda box, n: box.pop(n)),
    "dictionary of pairs": (dict, lambda box, n: box.update({(0, n): [n]}), lambda box, n: box.pop((0, n))),
    "ordered pairs": (OrderedDict, lambda box, n: box.update({(0, n): [n]}), lambda box, n: box.pop((0, n))),
    "deque": (deque, lambda box, n: box.append([n]), lambda box, n: box.pop()),
    "set": (set, set.add, set.remove),
    "object": (SimpleNamespace, lambda box, n: setattr(box, f"at{n}", n), lambda box, n: delattr(box, f"at{n}")),
}


def interrupted(function, change):
    """Return `function()`, and call `change` before each of its instructions, as another thread might."""

    def trace(frame, event, argument):
        frame.f_trace_opcodes = True
        change()
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        return function()
    finally:
        sys.settrace(earlier)


@pytest.mark.parametrize("length", [3, 300])
@pytest.mark.parametrize("kind", CONTAINERS)
def test_a_change_is_found_and_sent_while_a_thread_fills_a_container(kind, length):
    create, add, remove = CONTAINERS[kind]
    readings, ticks = create(), count()
    for number in range(length):
        add(readings, number)

    def change():
        added = next(ticks) % (PERIOD + 1)
        if added < PERIOD:
            return add(readings, length + added)
        return [remove(readings, length + number) for number in range(PERIOD)]

    scope = {"readings": readings, "best": 0}
    objects = ScriptObjects({"script": scope})
    objects.filter.skips_shared = True
    start = interrupted(lambda: Snapshot(objects), change)
    scope["best"] = 1
    assert interrupted(start.changes, change)["script", "best"][1] == 1
    assert interrupted(lambda: fingerprint_of(start.table.entries["script", "readings"]), change)

    packer = Packer()
    sent = vars(readings) if kind == "object" else readings
    packed = interrupted(lambda: packer.pack(sent, "readings"), change)
    assert length <= len(unpack(packed, packer.tensors)) <= length + PERIOD


def test_the_copy_of_a_models_state_keeps_the_versions_of_its_layers():
    state = torch.nn.BatchNorm1d(2).state_dict()
    assert detached(state)._metadata == state._metadata
