"""Tests of the state that a new worker receives from other modules, classes, closures, data and layers."""

import io
import sys
from types import ModuleType

import pytest
import torch

from orch_adapters.batch_order import EpochOrder
from orch_runtime.worker.variables import indirect_state, object_scopes
from orch_runtime.worker.variables.indirect_state import IndirectState
from orch_runtime.worker.variables.script_variables import ScriptObjects

SOURCE = """
import itertools, torch
totals, handle, is_open = {"loss": 0.0}, None, False
numbers, calls = iter([1, 2]), itertools.count(3)

class Progress:
    steps = 0

class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.order, self.cache = [0, 1, 2], {}

class Curriculum(torch.utils.data.Sampler):
    def __init__(self):
        self.offset, self.draws = 0, 0

    def __iter__(self):
        self.draws += 1
        return iter([self.offset + self.draws])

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
        monkeypatch.setattr(object_scopes, "_changed_by_draws", {})
        monkeypatch.setattr(indirect_state, "_is_of_project", "tally".__eq__)
        exec(SOURCE, vars(module))
        loader = torch.utils.data.DataLoader(
            torch.utils.data.Subset(module.Samples(), [0]), sampler=module.Curriculum()
        )
        variables = {
            "add": module.counter(),
            "loader": loader,
            "model": torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.ELU()),
        }
        (state := IndirectState(ScriptObjects({"__main__": variables}))).begin(names_iterators=True)
        return module, variables, state

    return start


def pass_on(state, new):
    warnings = []
    new.load_state_dict(state)
    new.report_losses(warnings.append)
    return [text.partition(" changed during training")[0] for text in warnings]


def test_a_new_worker_receives_changes_to_module_globals_class_attributes_closures_and_data_sets(start):
    tally, variables, state = start()
    tally.totals["loss"], tally.Progress.steps = 2.0, variables["add"](3)
    variables["loader"].dataset.dataset.order.reverse()
    next(iter(variables["loader"].sampler))  # not through orch, which would not know of this change
    state, (tally, variables, new) = state.state_dict(), start()
    assert pass_on(state, new) == []
    assert (tally.totals, tally.Progress.steps, variables["add"](0)) == ({"loss": 2.0}, 3, 3)
    assert variables["loader"].dataset.dataset.order == [2, 1, 0]
    assert variables["loader"].sampler.draws == 0


def test_loading_state_advances_an_itertools_counter_but_reports_it_as_lost_if_it_would_have_to_rewind(start):
    tally, _, state = start()
    next(tally.calls)
    state, (tally, _, new) = state.state_dict(), start()
    assert (pass_on(state, new), next(tally.calls)) == ([], 4)
    assert pass_on(state, new) == ["tally.calls"]


def test_a_new_worker_receives_changed_layer_attributes_such_as_the_dropout_rate(start):
    _, variables, state = start()
    variables["model"][0].p, variables["model"][1].alpha = 0, 0.25
    state, (_, variables, new) = state.state_dict(), start()
    assert (pass_on(state, new), variables["model"][0].p, variables["model"][1].alpha) == ([], 0, 0.25)


def test_a_new_worker_gets_the_same_batches_after_the_script_has_changed_a_sampler_attribute(start, monkeypatch):
    monkeypatch.setattr(object_scopes, "is_own", lambda kind: kind.__module__ == "tally")
    _, variables, state = start()
    order = EpochOrder(variables["loader"].batch_sampler)
    order.of(0)
    variables["loader"].sampler.offset = 10
    assert order.of(1) == [[12]]
    state, (_, variables, new) = state.state_dict(), start()
    assert (pass_on(state, new), EpochOrder(variables["loader"].batch_sampler).of(1)) == ([], [[12]])


@pytest.mark.parametrize("handle", [io.StringIO(), object()])
def test_a_new_worker_leaves_an_is_open_flag_false_and_warns_because_it_lacks_the_open_file(start, handle):
    tally, _, state = start()
    tally.handle = handle
    assert pass_on(state.state_dict(), start()[2]) == []
    tally.is_open, tally.Progress.steps = True, 1
    state, (tally, _, new) = state.state_dict(), start()
    assert (pass_on(state, new), tally.is_open, tally.Progress.steps) == (["tally.is_open"], False, 1)


def test_a_new_worker_warns_that_a_partly_read_iterator_was_lost_but_not_of_a_data_sets_cache(start, monkeypatch):
    monkeypatch.setattr(indirect_state, "SENT_BYTES", 100)
    tally, variables, state = start()
    variables["loader"].dataset.dataset.cache |= {0: torch.zeros(20), 1: torch.zeros(20)}
    next(tally.numbers)
    assert pass_on(state.state_dict(), start()[2]) == ["tally.numbers"]
    assert state.state_dict()["changes"] == {}
