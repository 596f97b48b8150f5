"""Trials of a bfloat16 model whose gradient rounding moves by more than the least tolerance."""

import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_runtime.worker.script_api.adapter_session import AdapterSession
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.trials import trial
from orch_runtime.worker.trials.evidence import FIRST_TRIALS, Evidence
from orch_runtime.worker.trials.outcomes import Outcome, Piece
from orch_runtime.worker.trials.trial_passes import TrialPasses
from orch_runtime.worker.variables.object_changes import Snapshot
from orch_runtime.worker.variables.script_variables import ScriptObjects

pytestmark = pytest.mark.slow

BATCH, WIDTH = 12, 64


@pytest.fixture
def tried(noisy_device):
    """Return a function that returns the evidence of some trials. Sums depend only on shapes, so it is repeatable."""

    def tried(loss_of=F.cross_entropy, *, trials=FIRST_TRIALS, gain=3.0, values=lambda logits: {}):
        torch.manual_seed(0)
        layers = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(8)]
        for layer in layers:
            nn.init.orthogonal_(layer.weight, gain)
        model = nn.Sequential(*(one for layer in layers for one in (layer, nn.Tanh())), nn.Linear(WIDTH, 3))
        prepared = Prepared()
        prepared.add(model.bfloat16().to(noisy_device))
        prepared.add(torch.optim.SGD(model.parameters()))
        prepared.close()
        steps = SimpleNamespace(gradients=GradientCollection(prepared, lambda error: error))
        session = AdapterSession(Mock(prepared=prepared, steps=steps, generator=torch.Generator()))

        def make_piece(samples, number):
            inputs = [torch.stack(column).to(noisy_device) for column in zip(*samples, strict=True)]
            return Piece(inputs, number, {"samples": len(samples)})

        def run_pieces(pieces):
            x, labels = pieces[0].inputs
            logits = model(x).float()
            (loss := loss_of(logits, labels)).backward()
            return [Outcome(loss.item(), values(logits.detach()), counts=pieces[0].counts)]

        def run_trial(evidence, *columns):
            passes = TrialPasses(session, [[*zip(*columns, strict=True)]], make_piece, run_pieces)
            one = trial.Trial(Snapshot(ScriptObjects({})), [], [BATCH], smallest_part=4, needs_all_values=False)
            tried.last = one
            return one.run(evidence, lambda selection, seed: passes.run(selection, rounding=seed))

        evidence, inputs = Evidence(), torch.randn(trials, BATCH, WIDTH).bfloat16()
        for batch in zip(inputs, torch.randint(3, (trials, BATCH)), strict=True):
            evidence = run_trial(evidence, *batch)
        return evidence

    torch.use_deterministic_algorithms(True)
    yield tried
    torch.use_deterministic_algorithms(False)


def test_batches_with_a_mean_loss_are_split_despite_rounding_noise(tried, monkeypatch):
    found = tried(trials=20)
    assert (found.trials, found.split, found.obstacle) == (20, ["samples"], "")
    monkeypatch.setattr(trial, "NOISE_ROUNDS", 0)
    assert not tried().split


def class_weights(logits, labels):
    return F.cross_entropy(logits, labels, torch.tensor([1.0, 2.0, 5.0]).to(logits.device))


def mild_class_weights(logits, labels):
    return F.cross_entropy(logits, labels, torch.tensor([1.0, 1.0, 2.0]).to(logits.device))


def in_batch_negatives(logits, labels):
    return F.cross_entropy(logits @ logits.T, torch.arange(len(logits)).to(logits.device))


def some_in_batch_negatives(logits, labels):
    return F.cross_entropy(logits, labels) + 0.1 * in_batch_negatives(logits, labels)


@pytest.mark.parametrize("loss", [class_weights, mild_class_weights, in_batch_negatives, some_in_batch_negatives])
def test_batches_are_not_split_into_shards_on_a_nondeterministic_device_if_the_loss_needs_the_whole_batch(tried, loss):
    found = tried(loss)
    assert (found.split, found.obstacle) == ([], trial.LOSS_OBSTACLE)


def test_batches_stay_whole_if_rounding_noise_is_too_large_to_verify_a_split(tried):
    found = tried(gain=8.0)
    assert (found.split, found.obstacle) == ([], trial.NOISE_OBSTACLE)


def test_a_count_of_positive_logits_is_recognized_as_a_sum_over_shards_despite_rounding_noise(tried):
    found = tried(trials=20, values=lambda logits: {"positive": int((logits > 0).sum())})
    assert (found.split, found.part_rules) == (["samples"], {"positive": ["add changes", "sum"]})


def test_batches_are_not_split_on_a_nondeterministic_device_if_the_script_needs_a_norm_over_the_whole_batch(tried):
    found = tried(values=lambda logits: {"norm": logits.norm().item()})
    assert (found.split, found.obstacle) == ([], "norm cannot be made out of parts of a batch")


def test_the_check_for_splitting_batches_flags_a_logged_value_that_varies_between_identical_passes(tried):
    calls = itertools.count(1)

    def varying_loss(logits, labels):
        return F.cross_entropy(logits, labels) + 1e-5 * next(calls)

    values = itertools.chain([1.0, 70.0, 500.0, 9.0], itertools.cycle([1.0, 70.0, 500.0]))
    found = tried(varying_loss, trials=1, gain=1.0, values=lambda logits: {"odd": next(values)})
    assert (found.part_rules, tried.last.unrepeatable) == ({"odd": [trial.LAST]}, {"odd"})
