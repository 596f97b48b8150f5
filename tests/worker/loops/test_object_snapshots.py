"""Tests that snapshots restore the objects that a loop's body changes, even if other objects have replaced them."""

from types import SimpleNamespace

import pytest
import torch

from orch_runtime.worker.internals.object_snapshots import ReachableObjects


@pytest.mark.parametrize("where", ["root", "inner"])
def test_an_object_that_has_taken_anothers_place_is_put_back_as_it_was(where):
    reached = ReachableObjects({("meter", "inner", "count")})
    known = {"meter": SimpleNamespace(inner=SimpleNamespace(count=1))}
    reached.now(known)
    if where == "root":
        known["meter"] = SimpleNamespace(inner=SimpleNamespace(count=5))
    else:
        known["meter"].inner = SimpleNamespace(count=5)
    before = reached.now(known)
    known["meter"].inner.count += 1
    before.put()
    assert known["meter"].inner.count == 5


def test_a_rate_that_came_with_a_state_is_put_back():
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    reached = ReachableObjects({("optimizer", "step")})
    reached.now({"optimizer": optimizer})
    state = optimizer.state_dict()
    state["param_groups"][0]["lr"] = 0.5
    optimizer.load_state_dict(state)
    before = reached.now({"optimizer": optimizer})
    optimizer.param_groups[0]["lr"] *= 0.1
    before.put()
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_a_rate_is_put_back_in_an_optimizer_that_is_in_another_one():
    """As Accelerate has them."""

    class Wrapping(torch.optim.Optimizer):
        def __init__(self, optimizer):
            self.optimizer = optimizer

        @property
        def param_groups(self):
            return self.optimizer.param_groups

    optimizer = Wrapping(torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0))
    before = ReachableObjects({("optimizer", "step")}).now({"optimizer": optimizer})
    optimizer.param_groups[0]["lr"] = 0.1
    before.put()
    assert optimizer.param_groups[0]["lr"] == 1.0


def test_a_variable_that_has_no_value_yet_is_looked_up_when_it_has_one():
    reached = ReachableObjects({("meter", "count")})
    reached.now({})
    meter = SimpleNamespace(count=1)
    before = reached.now({"meter": meter})
    meter.count += 1
    before.put()
    assert meter.count == 1
