"""What a new worker receives of other modules, class attributes, closures and data sets."""

import io
import sys
from types import ModuleType

import pytest
import torch

from orch_adapters import indirect_state
from orch_adapters.indirect_state import IndirectState
from orch_adapters.script_variables import ScriptObjects

SOURCE = """
import itertools, torch
totals, numbers, handle, is_open = {"loss": 0.0}, itertools.count(), None, False

class Progress:
    steps = 0

class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.order, self.cache = [0, 1, 2], {}

def counter():
    count = 0
    def add(more):
        nonlocal count
        count += more
        return count
    return add
"""


@pytest.fixture
def start(monkeypatch):
    """Provide a function that runs a script's set-up, and returns its module, its variables and their state."""

    def start():
        monkeypatch.setitem(sys.modules, "tally", module := ModuleType("tally"))
        monkeypatch.setattr(indirect_state, "_is_of_project", "tally".__eq__)
        exec(SOURCE, vars(module))
        loader = torch.utils.data.DataLoader(torch.utils.data.Subset(module.Samples(), [0]))
        variables = {"add": module.counter(), "loader": loader}
        (state := IndirectState(ScriptObjects({"__main__": variables}))).begin(names_iterators=True)
        return module, variables, state

    return start


def pass_on(state, new):
    warnings = []
    new.load_state_dict(state.state_dict())
    new.report_losses(warnings.append)
    return [text.partition(" changed during training")[0] for text in warnings]


def test_plain_changes_arrive(start):
    tally, variables, state = start()
    tally.totals["loss"], tally.Progress.steps = 2.0, variables["add"](3)
    variables["loader"].dataset.dataset.order.reverse()
    tally, variables, new = start()
    assert pass_on(state, new) == []
    assert (tally.totals, tally.Progress.steps, variables["add"](0)) == ({"loss": 2.0}, 3, 3)
    assert variables["loader"].dataset.dataset.order == [2, 1, 0]


@pytest.mark.parametrize("handle", [io.StringIO(), object()])
def test_a_flag_does_not_arrive_without_its_handle(start, handle):
    tally, _, state = start()
    tally.handle = handle
    assert pass_on(state, start()[2]) == []
    tally.is_open, tally.Progress.steps = True, 1
    tally, _, new = start()
    assert (pass_on(state, new), tally.is_open, tally.Progress.steps) == (["tally.is_open"], False, 1)


def test_a_large_cache_and_an_advanced_iterator_are_named(start, monkeypatch):
    monkeypatch.setattr(indirect_state, "SENT_BYTES", 100)
    tally, variables, state = start()
    variables["loader"].dataset.dataset.cache |= {0: torch.zeros(20), 1: torch.zeros(20)}
    next(tally.numbers)
    assert pass_on(state, start()[2]) == ["tally.numbers, loader.dataset.dataset.cache"]
    assert state.state_dict()["changes"] == {}
