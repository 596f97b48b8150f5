import copy
import json
from copy import replace

import numpy as np
import pytest
import torch
from torch import nn

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.state.capture import Start, capture, install, weights_sha256
from orch_runtime.worker.state.frozen import SMALL_BYTES, Frozen
from orch_runtime.worker.state.prepared import Prepared


def net():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))


def prepared(*objects, **kept):
    made = Prepared()
    for obj in objects:
        made.add(obj)
    for name, obj in kept.items():
        made.keep(name, obj)
    made.close()
    return made


def train(model, optimizer, *schedulers, steps=3):
    for _ in range(steps):
        model(torch.randn(8, 4)).pow(2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        for scheduler in schedulers:
            scheduler.step()


def captured(made):
    return capture(made, Start.of(made))


def sent(made):
    """Return a state as it arrives on another worker: as JSON, with tensors that share no memory with the originals."""
    blob = captured(made).blob()
    return Blob(json.loads(json.dumps(blob.header)), [tensor.clone() for tensor in blob.tensors])


OPTIMIZERS = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1),
    "momentum": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01),
    "adam-foreach": lambda p: torch.optim.Adam(p, lr=0.01, amsgrad=True, foreach=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.01),
    "rmsprop": lambda p: torch.optim.RMSprop(p, lr=0.01, momentum=0.5, centered=True),
    "tensor-lr": lambda p: torch.optim.Adam(p, lr=torch.tensor(0.01)),
}


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_model_that_loads_another_models_training_state_equals_it_and_trains_identically(kind):
    torch.manual_seed(1)
    old, new = net(), net()
    old_optimizer, new_optimizer = OPTIMIZERS[kind](old.parameters()), OPTIMIZERS[kind](new.parameters())
    train(old, old_optimizer)
    ours, theirs = prepared(old, old_optimizer), prepared(new, new_optimizer)
    install(theirs, sent(ours))
    assert captured(theirs).digests() == captured(ours).digests()
    assert captured(theirs).sha256() == captured(ours).sha256()
    for model, optimizer in ((old, old_optimizer), (new, new_optimizer)):
        torch.manual_seed(2)
        train(model, optimizer)
    assert captured(theirs).digests() == captured(ours).digests()
    assert weights_sha256([old]) == weights_sha256([new])


def test_loading_a_training_state_overwrites_parameters_in_place_so_tied_weights_stay_tied():
    def tied():
        model = nn.ModuleDict({"a": nn.Embedding(5, 3), "b": nn.Linear(3, 5, bias=False)})
        model["b"].weight = model["a"].weight
        return model

    old, new = tied(), tied()
    weight = new["a"].weight
    install(prepared(new), sent(prepared(old)))
    assert new["a"].weight is new["b"].weight is weight
    assert torch.equal(new["a"].weight, old["a"].weight)


def test_the_training_state_includes_lr_schedulers_the_grad_scaler_and_the_scripts_registered_objects():
    def make():
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        warm = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2)
        stairs = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 3])
        both = torch.optim.lr_scheduler.SequentialLR(optimizer, [warm, stairs], milestones=[2])
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        history, best = [], {"loss": 9.0}
        table = torch.zeros(2)
        dice = torch.Generator()
        made = prepared(model, optimizer, both, scaler, history=history, best=best, table=table, dice=dice)
        return made, model, optimizer, both, history, best, table, dice

    ours, model, optimizer, both, history, best, table, dice = make()
    train(model, optimizer, both, steps=4)
    history.append(1.5)
    best["loss"] = float("nan")
    table.fill_(3)
    dice.manual_seed(77)
    theirs, _, optimizer2, both2, history2, best2, table2, dice2 = make()
    install(theirs, sent(ours))
    assert captured(theirs).digests() == captured(ours).digests()
    assert both2.get_last_lr() == both.get_last_lr()
    assert optimizer2.param_groups[0]["lr"] == optimizer.param_groups[0]["lr"]
    assert history2 == [1.5]
    assert best2["loss"] != best2["loss"]
    assert table2.tolist() == [3, 3]
    assert torch.rand(1, generator=dice2).equal(torch.rand(1, generator=dice))


def test_a_state_captured_in_mid_step_has_the_scripts_registered_objects_as_they_were_when_the_step_began():
    history, table = [1.0], torch.zeros(2)
    made = prepared(net(), history=history, table=table)
    start = Start.of(made)
    before = capture(made, start)
    history.append(2.0)
    table.fill_(3)
    after = capture(made, start)
    assert after.header == before.header
    assert after.digests() == before.digests()
    assert captured(made).digests() != before.digests()


LOG_ENTRIES = {"numbers": float, "records": lambda n: {"loss": torch.tensor(float(n)), "rows": np.arange(n % 3)}}


@pytest.mark.parametrize("kind", LOG_ENTRIES)
def test_a_step_copies_only_the_new_items_of_a_long_list_and_still_gives_the_same_state(kind):
    entry = LOG_ENTRIES[kind]
    log = {"first": torch.ones(2), "history": [*map(entry, range(1000))], "last": torch.zeros(2)}
    made = prepared(net(), log=log)
    Start.of(made)
    log["history"].append(entry(1000))
    expected = captured(prepared(*made.models, log=copy.deepcopy(log)))
    start = Start.of(made)
    assert len(dict(start.others.values["keep(log)"]["dict"])["history"]) == 3
    assert len(start.others.tensors) <= 6
    log["history"][-1] = entry(-1)
    log["history"].append(entry(1001))
    found = capture(made, start)
    assert (found.header, found.names, found.digests()) == (expected.header, expected.names, expected.digests())


def test_a_long_list_whose_items_have_moved_since_the_previous_step_is_copied():
    window = [*map(float, range(1000))]
    made = prepared(net(), window=window)
    for step in range(3):
        start = Start.of(made)
        expected = [*window]
        window[:] = [*window[1:], -1.0 - step]
        assert capture(made, start).header["others"]["keep(window)"] == expected


def test_a_growing_list_that_a_step_clears_before_its_passes_end_is_captured_as_it_was():
    history = [*range(1000)]
    made = prepared(net(), history=history)
    for step in range(1000, 1003):
        history.append(step)
        start = Start.of(made)
    history.clear()
    assert capture(made, start).header["others"]["keep(history)"] == [*range(1003)]


def test_an_edit_of_a_growing_list_between_steps_is_captured():
    history = [*range(1000)]
    made = prepared(net(), history=history)
    for step in range(1000, 1003):
        history.append(step)
        history[500] += 1
        assert captured(made).header["others"]["keep(history)"] == history


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_long_list_of_a_fixed_size_is_captured_as_it_was_although_a_pass_writes_to_it(is_nested):
    counts = [[0] if is_nested else 0 for _ in range(1000)]
    made = prepared(net(), counts=counts)
    for _ in range(3):
        expected = copy.deepcopy(counts)
        start = Start.of(made)
        counts[500] += [1] if is_nested else 1
        assert capture(made, start).header["others"]["keep(counts)"] == expected


def test_an_item_that_cannot_be_sent_is_refused_in_the_step_after_a_long_list_has_got_it():
    history = [*range(1000)]
    made = prepared(net(), history=history)
    Start.of(made)
    history += [object(), 1, 2]
    with pytest.raises(ConfigurationError, match=r"keep\(history\).1000 is a builtins.object"):
        Start.of(made)


def test_editing_a_large_tensor_registered_as_extra_state_before_a_steps_passes_end_is_an_error():
    table = torch.zeros(SMALL_BYTES // 4 + 1)
    made = prepared(net(), table=table)
    start = Start.of(made)
    capture(made, start)
    table[0] = 1
    with pytest.raises(
        ConfigurationError, match=r"keep\(table\) was changed before the step's gradients .* outer body"
    ):
        capture(made, start)


def test_the_training_state_includes_each_parameters_current_gradient_and_whether_it_is_frozen():
    old, new = net(), net()
    old(torch.randn(8, 4)).sum().backward()
    old[2].bias.grad = None
    old[0].weight.requires_grad_(False)
    ours, theirs = prepared(old), prepared(new)
    install(theirs, sent(ours))
    assert torch.equal(new[0].weight.grad, old[0].weight.grad)
    assert new[2].bias.grad is None
    assert not new[0].weight.requires_grad


def test_a_joiner_gets_a_parameter_group_that_was_added_during_training():
    old, new = net(), net()
    old_optimizer = torch.optim.SGD(old[0].parameters(), lr=0.1, momentum=0.9)
    new_optimizer = torch.optim.SGD(new[0].parameters(), lr=0.1, momentum=0.9)
    ours, theirs = prepared(old, old_optimizer), prepared(new, new_optimizer)
    old_optimizer.add_param_group({"params": list(old[2].parameters()), "lr": 0.5})
    train(old, old_optimizer)
    install(theirs, sent(ours))
    assert [group["lr"] for group in new_optimizer.param_groups] == [0.1, 0.5]
    assert new_optimizer.param_groups[1]["params"][0] is new[2].weight
    assert captured(theirs).digests() == captured(ours).digests()


def test_comparing_the_hashes_of_two_training_states_identifies_the_tensor_that_differs():
    old = net()
    new = copy.deepcopy(old)
    with torch.no_grad():
        new[2].bias[1] += 1e-6
    ours, theirs = captured(prepared(old)), captured(prepared(new))
    different = [name for name, a, b in zip(ours.entries(), ours.digests(), theirs.digests(), strict=True) if a != b]
    assert different == ["2.bias"]


def test_comparing_the_hashes_of_two_training_states_identifies_a_differing_user_object_or_optimizer_option():
    def made(count, lr):
        model = nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr)
        return captured(prepared(model, optimizer, history=[1, 2], counts={"steps": count}))

    def different(one, other):
        first = 2  # after the model's tensors, which are drawn anew
        pairs = zip(one.entries(), one.digests(), other.digests(), strict=True)
        return [name for name, a, b in list(pairs)[first:] if a != b]

    assert different(made(3, 0.1), made(4, 0.1)) == ["keep(counts)"]
    assert different(made(3, 0.1), made(3, 0.2)) == ["an optimizer's options, such as a learning rate"]


def test_changing_the_learning_rate_changes_the_digest_of_the_training_state():
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    made = prepared(model, optimizer)
    before = captured(made)
    optimizer.param_groups[0]["lr"] = 0.2
    assert before.digests()[:-1] == captured(made).digests()[:-1]
    assert before.digests()[-1] != captured(made).digests()[-1]


def test_loading_a_state_with_a_mismatched_parameter_shape_is_refused_with_the_name_of_the_parameter():
    with pytest.raises(ConfigurationError, match=r"parameter weight is .*\(2, 3\) here.*\(2, 4\)"):
        install(prepared(nn.Linear(3, 2)), sent(prepared(nn.Linear(4, 2))))


def test_weights_sha256_is_the_same_with_and_without_model_wrappers():
    plain = nn.Linear(2, 2)
    wrapped = nn.Module()
    wrapped.module = nn.Module()
    wrapped.module._orig_mod = plain
    assert weights_sha256([wrapped]) == weights_sha256([plain])
    assert weights_sha256([nn.Linear(2, 2)]) != weights_sha256([plain])


def test_low_precision_and_empty_tensors_have_digests():
    model = nn.ParameterDict(
        {
            "low": nn.Parameter(torch.ones(3, dtype=torch.bfloat16)),
            "empty": nn.Parameter(torch.zeros(0, 4)),
            "pair": nn.Parameter(torch.ones(2, dtype=torch.complex64)),
            "one": nn.Parameter(torch.tensor(1.0)),
        }
    )
    assert len(captured(prepared(model)).digests()) == 5


class TestValidationOfPreparedObjects:
    def test_adding_a_parameter_after_prepare_is_an_error(self):
        model = net()
        made = prepared(model)
        model.extra = nn.Linear(2, 2)
        with pytest.raises(LoopError, match=r"extra\.weight was added after prepare"):
            made.check()

    def test_replacing_a_parameter_after_prepare_is_an_error(self):
        model = net()
        made = prepared(model)
        model[0].weight = nn.Parameter(torch.zeros(6, 4))
        with pytest.raises(LoopError, match=r"0\.weight was replaced"):
            made.check()

    def test_removing_a_parameter_after_prepare_is_an_error(self):
        model = net()
        made = prepared(model)
        del model[2]
        with pytest.raises(LoopError, match=r"2\.weight was removed"):
            made.check()

    def test_an_optimizer_over_an_unprepared_model_is_refused(self):
        other = nn.Linear(3, 5)
        with pytest.raises(
            LoopError,
            match=r"SGD has a parameter of shape \(5, 3\) that is not prepared: .* or a bare nn.Parameter",
        ):
            prepared(net(), torch.optim.SGD(other.parameters(), lr=0.1))

    def test_the_prepare_method_raises_an_error_if_it_is_given_nothing_to_train(self):
        with pytest.raises(ConfigurationError, match="nothing to train"):
            prepared()

    def test_registering_a_plain_number_as_training_state_is_refused_with_advice(self):
        with pytest.raises(ConfigurationError, match=r"given a int.*run\.keep"):
            prepared(net(), 3)
        with pytest.raises(ConfigurationError, match="keep a dict or a list"):
            prepared(net(), lr=0.1)


class Diary:
    """A kept object that counts as large and changes only between two steps."""

    changes_in_passes = False

    def __init__(self):
        self.days, self.reads = [torch.zeros(3)], 0

    def state_dict(self):
        self.reads += 1
        return {"days": list(self.days)}

    def load_state_dict(self, state):
        self.days = state["days"]


def test_an_object_that_passes_never_modify_is_read_for_a_state_snapshot_but_not_at_every_step():
    model, diary, others = nn.Linear(2, 2), Diary(), {"early": torch.ones(2)}
    made = prepared(model, diary, others=others)
    begun = [Start.of(made) for _ in range(3)]
    assert diary.reads == 0
    diary.days.append(torch.ones(3))
    blob = capture(made, begun[-1]).blob()
    assert diary.reads == 1
    theirs = Diary()
    other = prepared(nn.Linear(2, 2), theirs, others={"early": torch.zeros(2)})
    install(other, Blob(json.loads(json.dumps(blob.header)), [tensor.clone() for tensor in blob.tensors]))
    assert [day.tolist() for day in theirs.days] == [[0, 0, 0], [1, 1, 1]]
    assert other.kept["others"]["early"].tolist() == [1, 1]
    given = replace(begun[0], others=Frozen.of([("Diary 0", {"days": []}), ("keep(others)", {})]))  # of a checkpoint
    assert capture(made, given).header["others"]["Diary 0"] == {"dict": [["days", []]]}


class Clock:
    """A kept object that may differ between workers. A new worker starts with another worker's value."""

    may_differ = True

    def __init__(self, time):
        self.time = time


def test_an_object_marked_as_differing_between_workers_is_sent_to_joiners_but_left_out_of_state_digests():
    model = nn.Linear(2, 2)
    one, other = (captured(prepared(model, clock=Clock(time), count=[1])) for time in (3, 4))
    assert (one.digests(), one.sha256()) == (other.digests(), other.sha256())
    assert [name for name in one.entries() if name.startswith("keep")] == ["keep(count)"]
    mine = Clock(5)
    install(prepared(nn.Linear(2, 2), clock=mine, count=[2]), one.blob())
    assert mine.time == 3
