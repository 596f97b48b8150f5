"""Tests that a script which receives another's state continues like it, whichever names its objects have."""

import copy
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch

from orch_runtime.api.training import decode, encode
from orch_runtime.worker.variables.script_state import ScriptState
from orch_runtime.worker.variables.script_variables import ScriptObjects

METERS = "meters = {key: Meter(total=0) for key in 'ab'}"
WEIGHTS = "[one.tolist() for one in net.parameters()]"
# By case: the set-up, a step, and the result. `item` is the script's first variable.
SCRIPTS = {
    "loop variable": ("", "for item in net.parameters(): item.add_(1)", WEIGHTS),
    "left by the set-up": ("item = net[0].weight", "for item in net.parameters(): item.add_(1)", WEIGHTS),
    "first name": ("item = net[0].bias", "item.add_(1)", WEIGHTS),
    "later name": ("bias = net[0].bias", "bias.add_(1)", WEIGHTS),
    "list": ("own = [*net.parameters()]", "for item in own: item.add_(1)", WEIGHTS),
    "views in pairs": ("own = tuple(net.state_dict().items())", "for _, item in own: item.add_(1)", WEIGHTS),
    "copied module": ("", "net = deepcopy(net); net[0].bias.add_(1)", WEIGHTS),
    "object": (METERS, "for item in meters.values(): item.total += 1", "meters"),
    "object of the set-up": (f"{METERS}; item = meters['a']", "for item in meters.values(): item.total += 1", "meters"),
    "row of a list": ("item = {'n': 0}; rows = [item]", "item['n'] += 1; rows.append(item := {'n': 5})", "rows"),
    "parted names": ("item = old = {'n': 0, 'm': 0}", "item = {**item}; item['n'] += 1; old['m'] += 2", "item, old"),
    "table of totals": (
        "item = Meter(_data=pd.DataFrame(0.0, ['loss'], ['total', 'count'])); same = item._data",
        "item._data.loc['loss'] += [0.1, 1]",
        "same.to_dict(), item._data is same",
    ),
    "growing table": (
        "item = pd.DataFrame(columns=['epoch', 'at', 'loss'])",
        "item.loc[len(item)] = [len(item), pd.Timestamp(2020, 1, 1), 1 / 3]",
        "item.to_csv(), [*map(str, item.dtypes)]",
    ),
    "replaced table": (
        "item = pd.DataFrame()",
        "item = pd.concat([item, pd.DataFrame({('a', 'b'): [np.float32(0.1)] * 200, ('a', 'c'): None})])",
        "item.to_csv(), [*map(str, item.dtypes)]",
    ),
    "series": ("item = pd.Series(0, ['a', 'b'])", "item['a'] += 1", "item.to_dict(), item.name"),
}


def started(setup):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(2, 2)).requires_grad_(False)
    variables = {"item": None, "net": net, "Meter": SimpleNamespace, "deepcopy": copy.deepcopy, "np": np, "pd": pd}
    variables["torch"] = torch
    exec(setup, variables)
    state = ScriptState(ScriptObjects({"script": variables}))
    state.begin()
    return variables, state


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("case", SCRIPTS)
def test_an_object_shared_by_several_variables_is_restored_for_all_of_them(case, is_in_step):
    setup, step, result = SCRIPTS[case]
    (plain, _), (variables, state) = started(setup), started(setup)
    for _ in range(3):
        exec(step, plain)
        exec(step, variables)
        if is_in_step:
            state.hold()
        sent = encode(state.state_dict())
        variables, state = started(setup)
        for _ in range(2):  # before the epoch's code, and with its first batch
            state.load_state_dict(decode(sent))
            state.report_losses(pytest.fail)
        assert eval(result, variables) == eval(result, plain)


@pytest.mark.parametrize(
    "mapped",
    ["np.memmap(PATH)", "torch.from_numpy(np.memmap(PATH))[1:]", "torch.from_file(PATH, True, 8, dtype=torch.uint8)"],
)
def test_a_mapped_file_that_another_program_changes_is_no_part_of_the_state(tmp_path, mapped):
    (path := tmp_path / "labels").write_bytes(bytes(8))
    variables, state = started(
        f"item = ({mapped.replace('PATH', repr(str(path)))},); own = torch.from_numpy(np.zeros(2))"
    )
    with path.open("r+b") as file:
        file.write(b"\1" * 8)
    variables["own"] += 1
    assert variables["item"][0].all()
    assert [*state.state_dict()["changes"]] == [("script", "own")]


def test_a_list_of_prepared_weights_adds_no_copy_of_them_to_the_state():
    def prepared():
        net = torch.nn.Linear(256, 256).requires_grad_(False)
        variables = {"groups": [{"params": [*net.parameters()], "scale": 1}]}
        objects = ScriptObjects({"script": variables})
        objects.extend({}, (), (), [*net.parameters()])
        state = ScriptState(objects)
        state.begin()
        return net, variables, state

    net, variables, state = prepared()
    net.weight.add_(1)
    assert state.state_dict()["changes"] == {}

    variables["groups"][0]["scale"] = 2
    sent = encode(state.state_dict())
    assert sent.nbytes < net.weight.nbytes / 10
    net, variables, state = prepared()
    state.load_state_dict(decode(sent))
    (group,) = variables["groups"]
    assert (group["scale"], group["params"][0] is net.weight) == (2, True)
