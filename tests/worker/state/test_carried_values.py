"""Tests of ``run.carry`` on one worker. Deaths and joins are covered in tests/integration."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.job import NEWEST
from orch_runtime.worker.state.carried_values import CarriedValues, decode, encode
from tests.support.records import Record

SAMPLES, BATCH = 12, 4


def data(samples=SAMPLES):
    """Return a data set in which sample n has the value n."""
    return TensorDataset(torch.arange(samples, dtype=torch.float32)[:, None])


def train(run, body, *, epochs=1, samples=SAMPLES, outer=lambda: None, head=lambda: None):
    """Run a training loop that calls `body` with the sample numbers of each pass, in order."""
    weight = nn.Parameter(torch.ones(1))
    run.prepare(weight, torch.optim.SGD([weight], lr=0.1))
    for _ in run.epochs(epochs):
        head()
        for batch in run.batches(data(samples), BATCH, shuffle=False):
            for (x,) in batch:
                body([int(number) for number in x[:, 0]])
                (weight * x).mean().backward()
            outer()


def test_an_lstm_that_keeps_its_hidden_state_between_steps_matches_plain_pytorch_with_one_shard(alone):
    def network():
        g = torch.Generator().manual_seed(3)
        rnn, head = nn.LSTMCell(2, 5), nn.Linear(5, 1)
        for parameter in (*rnn.parameters(), *head.parameters()):
            parameter.data = torch.randn(parameter.shape, generator=g)
        return rnn, head, torch.optim.SGD([*rnn.parameters(), *head.parameters()], lr=0.05)

    x, y = torch.randn(40, 2), torch.randn(40, 1)
    rnn, head, optimizer = network()
    state = None
    for _ in range(3):
        for at in range(0, 40, 8):
            state = rnn(x[at : at + 8], state)
            (head(state[0]) - y[at : at + 8]).pow(2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            state = tuple(part.detach() for part in state)
    plain = [*rnn.parameters(), *head.parameters()]

    run = alone(shards=1)
    rnn, head, optimizer = network()
    run.prepare(rnn, head, optimizer)
    carried = run.carry(state=None)
    for _ in run.epochs(3):
        for batch in run.batches(TensorDataset(x, y), 8, shuffle=False):
            for a, b in batch:
                carried.state = rnn(a, carried.state)
                (head(carried.state[0]) - b).pow(2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert all(map(torch.equal, [*rnn.parameters(), *head.parameters()], plain))


def test_a_pass_sees_the_per_shard_state_left_by_its_shards_previous_pass_even_across_epochs(alone):
    run, found = alone(shards=2), Record()
    carried = run.carry(last=None)

    def body(numbers):
        found.append((carried.last, numbers[0]))
        carried.last = numbers[-1]

    train(run, body, epochs=2)
    assert found == [
        (None, 0),
        (None, 2),
        (1, 4),
        (3, 6),
        (5, 8),
        (7, 10),
        (9, 0),
        (11, 2),
        (1, 4),
        (3, 6),
        (5, 8),
        (7, 10),
    ]


def test_assigning_to_per_shard_state_outside_a_pass_sets_the_value_for_all_shards(alone):
    run, found = alone(shards=2), Record()
    carried = run.carry(count=0)

    def head():
        carried.count = 10 * run.epoch

    def body(numbers):
        found.append(carried.count)
        carried.count += 1

    train(run, body, epochs=2, samples=8, head=head)
    assert found == [0, 0, 1, 1, 10, 10, 11, 11]


def test_a_value_carried_to_a_shards_next_pass_keeps_edits_made_in_the_pass_and_ignores_later_edits(alone):
    run, found = alone(shards=1), Record()
    first = torch.zeros(2)
    carried = run.carry(seen=[], total=first)

    def body(numbers):
        found.append((list(carried.seen), carried.total.tolist()))
        carried.seen.append(numbers[0])
        mine = carried.total
        mine += 1
        alias.append(mine)

    def outer():
        alias.pop().fill_(99)
        first.fill_(98)

    alias = []
    train(run, body, outer=outer)
    assert found == [([], [0, 0]), ([0], [1, 1]), ([0, 4], [2, 2])]


def test_a_shard_that_gets_no_samples_from_a_short_last_batch_keeps_its_per_shard_state(alone):
    run, found = alone(shards=2), Record()
    carried = run.carry(last=None)

    def body(numbers):
        found.append((carried.last, numbers))
        carried.last = numbers[-1]

    train(run, body, epochs=2, samples=5)
    assert found[:3] == [(None, [0, 1]), (None, [2, 3]), (1, [4])]
    assert found[3:] == [(4, [0, 1]), (3, [2, 3]), (1, [4])]


def test_the_script_can_read_the_per_shard_state_of_all_shards_after_a_steps_passes(alone):
    run = alone(shards=2)
    carried = run.carry(seen=None)
    read = []

    def body(numbers):
        carried.seen = numbers

    train(run, body, outer=lambda: read.append([values["seen"] for values in carried]))
    assert read == [[[0, 1], [2, 3]], [[4, 5], [6, 7]], [[8, 9], [10, 11]]]


def test_changing_the_shard_count_resets_the_scripts_per_shard_state_to_its_initial_values(alone):
    run, found = alone(shards=1, cuts=((2, 2),)), Record()
    carried = run.carry(passes=0)

    def body(numbers):
        found.append(carried.passes)
        carried.passes += 1

    train(run, body, epochs=2)
    assert found == [0, 1, 0, 0, 1, 1, 2, 2, 3, 3]


def test_a_resumed_script_can_register_per_shard_state_that_the_checkpoint_does_not_have(alone, tmp_path):
    train(alone(shards=3, checkpoint=str(tmp_path)), lambda numbers: None)
    run, found = alone(shards=1, checkpoint=str(tmp_path), resume=(NEWEST,)), Record()
    carried = run.carry(passes=0)

    def body(numbers):
        found.append(carried.passes)
        carried.passes += 1

    train(run, body, epochs=2)
    assert found == [0, 0, 0, 1, 1, 1, 2, 2, 2]


def test_each_evaluation_starts_with_fresh_per_shard_state_and_leaves_that_of_training_unchanged(alone):
    run, trained, evaluated = alone(shards=1), [], []
    carried = run.carry(passes=0)

    def body(numbers):
        trained.append(carried.passes)
        carried.passes += 1

    def outer():
        for _ in run.evaluate(data(), BATCH):
            evaluated.append(carried.passes)
            carried.passes += 1

    train(run, body, outer=outer)
    assert trained == [0, 1, 2]
    assert evaluated == [0, 1, 2] * 3


@pytest.mark.parametrize(
    ("act", "error", "message"),
    [
        (lambda run, carried: carried.hidden, LoopError, "hidden was read outside of a pass"),
        (lambda run, carried: carried.hiden, AttributeError, "not given hiden, only hidden"),
        (lambda run, carried: setattr(carried, "state", 1), AttributeError, "not given state, only hidden"),
        (
            lambda run, carried: setattr(carried, "hidden", object()),
            ConfigurationError,
            r"carry\(hidden\) is a .*object",
        ),
        (lambda run, carried: run.carry(hidden=1), ConfigurationError, "twice"),
        (lambda run, carried: run.carry(), ConfigurationError, "given nothing"),
    ],
)
def test_invalid_use_of_the_scripts_per_shard_state_raises_an_explanatory_error(alone, act, error, message):
    run = alone()
    with pytest.raises(error, match=message):
        act(run, run.carry(hidden=None))


def test_registering_per_shard_state_after_the_epoch_loop_has_begun_is_refused(alone):
    run = alone()
    with pytest.raises(LoopError, match=r"run.carry\(\) after run.epochs\(\) has begun"):
        train(run, lambda numbers: run.carry(late=0))


def test_the_scripts_per_shard_state_is_unchanged_by_encoding_and_decoding():
    values = {
        "state": (
            torch.randn(2, 3),
            torch.randn(0, 3),
            torch.tensor(1.5, dtype=torch.bfloat16),
            torch.ones(2, dtype=torch.complex128),
        ),
        "seen": {"a": [1, None, "b"], 3: float("inf")},
        "flags": torch.randn(4, 6).T > 0,
    }
    found = decode(encode(values))
    assert found.keys() == values.keys()
    assert all(map(torch.equal, found["state"], values["state"]))
    assert found["seen"] == values["seen"]
    assert torch.equal(found["flags"], values["flags"])


def test_per_shard_state_can_hold_a_complex128_tensor_although_safetensors_lacks_that_dtype():
    hidden = torch.tensor([1 + 2j], dtype=torch.complex128)
    assert decode(encode({"hidden": hidden}))["hidden"].equal(hidden)


@pytest.mark.parametrize(("holds_results", "read"), [(True, ["of 0", "of 1"]), (False, [None] * 3)])
def test_changing_the_shard_count_resets_per_shard_values_unless_they_hold_a_training_frameworks_outputs(
    holds_results, read
):
    values = CarriedValues(lambda: torch.device("cpu"))
    values.add({"outcomes": None})
    values.holds_results = holds_results
    values.reshard(2)
    for shard in range(2):
        values.begin_pass(shard)
        values.set("outcomes", f"of {shard}")
        values.end_pass(shard)
    values.apply([values.sent(shard) for shard in range(2)])
    values.reshard(3)
    assert [shard["outcomes"] for shard in values.by_shard] == read
    values.set("outcomes", None)
    assert len(values.by_shard) == 3
