"""Tests of the comparison by which a joiner receives only the tensors that it does not have."""

import json
import os
from types import SimpleNamespace

import pytest
import torch

from orch_core.contracts.errors import MalformedMessage
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.state import state_difference
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.state_difference import OutgoingState, OwnCopies, OwnTensors


def random(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def over_the_wire(value):
    return json.loads(json.dumps(value))


def transfer(state, built, meanwhile=lambda: None):
    """Check that `state` arrives whole at a joiner that has `built`. Return what was sent, and what it has then."""
    outgoing, own = OutgoingState({"step": 3}, dict(enumerate(state)), {}), OwnTensors()
    copies = OwnCopies(own)
    with own.lent(built):
        answer = copies.answer(over_the_wire(outgoing.question))
    meanwhile()
    sent = outgoing.lacking(over_the_wire(answer))
    whole = copies.complete(Blob(over_the_wire(sent.header), sent.tensors))
    assert whole.header == {"step": 3}
    assert [*map(content, whole.tensors)] == [*map(content, state)]
    return sent.tensors, whole.tensors


def content(tensor):
    return tensor.dtype, tensor.shape, bytes(raw(tensor))


def test_a_state_transfer_skips_tensors_that_the_joiner_already_has_even_at_another_position():
    trained, moment, count = random(40, 40, seed=1), random(40, 40, seed=2), torch.tensor(7)
    state = [random(40, 40), trained, moment, count, random(300)]
    sent, _ = transfer(state, [random(300), random(40, 40), random(40, 40, seed=3)])
    assert [*map(content, sent)] == [*map(content, (trained, moment, count))]


@pytest.mark.parametrize("index", [0, 800, 1599])
def test_a_state_transfer_sends_a_tensor_that_differs_from_the_joiners_copy_in_a_single_bit(index):
    changed = random(40, 40)
    changed.data.view(torch.int32).view(-1)[index] ^= 1
    assert len(transfer([changed], [random(40, 40)])[0]) == 1


@pytest.mark.parametrize("other", [torch.zeros(20, 80), torch.zeros(40, 40, dtype=torch.int32), -torch.zeros(40, 40)])
def test_a_state_transfer_sends_a_tensor_if_the_joiners_copy_differs_in_shape_dtype_or_sign_of_zero(other):
    assert len(transfer([torch.zeros(40, 40)], [other])[0]) == 1


@pytest.mark.parametrize(
    "make",
    [
        lambda: random(8, 6, 3, 3).to(memory_format=torch.channels_last),
        lambda: random(600, 2).t(),
        lambda: random(1, 1, 600).bfloat16(),
        lambda: random(600, 1) > 0,
        lambda: random(30, 30).to(torch.complex64),
        lambda: random(30, 30).to(torch.float8_e4m3fn),
        lambda: torch.full((300,), torch.nan),
        lambda: torch.nn.Parameter(random(30, 30)),
    ],
)
def test_a_state_transfer_skips_any_kind_of_tensor_of_which_the_joiner_has_an_equal_copy(make):
    assert transfer([make()], [make()])[0] == []


def test_a_joiners_received_state_is_unaffected_if_its_script_edits_a_tensor_reused_for_that_state():
    built = random(40, 40)
    assert transfer([random(40, 40)], [built], meanwhile=built.data.zero_)[0] == []


def test_two_equal_tensors_in_the_state_that_a_joiner_receives_do_not_share_memory():
    sent, whole = transfer([torch.zeros(300), torch.zeros(300)], [torch.zeros(300)])
    assert sent == []
    assert whole[0].data_ptr() != whole[1].data_ptr()


def test_a_state_transfer_skips_hashing_a_tensor_if_sampled_values_already_differ_from_the_joiners_copy(monkeypatch):
    hashes = SimpleNamespace(sha256=lambda data: pytest.fail("the samples differ"))
    monkeypatch.setattr(state_difference, "hashlib", hashes)
    transfer([random(40, 40, seed=1)], [random(40, 40)])


def test_a_multithreaded_comparison_finds_all_tensors_that_a_joiner_already_has(monkeypatch):
    monkeypatch.setattr(state_difference, "THREADS_FROM", 0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(8))
    state, built = ([random(300, seed=seed) for seed in seeds] for seeds in (range(9), range(8, 0, -1)))
    assert len(transfer(state, built)[0]) == 1


def test_a_joiner_stops_offering_its_own_tensors_for_reuse_once_its_script_continues():
    own = OwnTensors()
    with own.lent([random(300)]):
        pass
    assert OwnCopies(own).answer(OutgoingState({}, {0: random(300)}, {}).question) == []


def test_a_joiner_rejects_a_state_transfer_that_wrongly_assumes_it_already_has_a_tensor():
    with pytest.raises(MalformedMessage, match="lacks tensor 0"):
        OwnCopies(OwnTensors()).complete(Blob({state_difference.OMITTED: [[0, "f" * 64]]}))
