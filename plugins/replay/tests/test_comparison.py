"""The comparison of a replay with a job's record, and the verdict that follows."""

import math

import numpy as np
import pytest
import torch

from orch_core.curves.reader import Curve, Curves
from orch_replay import report
from orch_replay.comparison import Comparison
from orch_replay.messages import Began, Ended, StateCompared, StepValues, StoredState
from orch_replay.probe.state_comparison import compare
from orch_replay.procedures import Result
from orch_runtime.curves.file_format import GRADIENT_NORM

END = StoredState("url", "name", 4)
LOSSES = [4.0, 3.0, math.nan, 1.0]


def replayed(losses, state=None, *, is_exact=True, recorded=None, other=None):
    columns = {"loss": LOSSES, "other": [1.0] * 4} if recorded is None else recorded
    curves = Curves({name: Curve(np.arange(4), np.zeros(4), np.array(values)) for name, values in columns.items()})
    comparison = Comparison(curves, 0)
    comparison.begin(Began("2", is_exact))
    for step, loss in enumerate(losses):
        comparison.add_step(StepValues(step, {"other": 1.0 if other is None else other[step], "loss": loss}))
    if state is not None:
        comparison.add_state(state)
    return Result(range(4), comparison)


def outcome(result):
    return result.verdict, report.exit_code("verify", result)


def test_equal_losses_and_an_equal_checkpoint_are_equal():
    assert outcome(replayed(LOSSES, StateCompared(END))) == ("equal", 0)


def test_the_last_bit_of_a_loss_is_a_difference_that_points_to_the_update_before_it():
    result = replayed([4.0, math.nextafter(3.0, 4), 7.0, 7.0], StateCompared(END))
    assert outcome(result) == ("different", 1)
    assert (result.comparison.difference.since, result.comparison.difference.step) == (0, 1)


def test_a_checkpoint_that_differs_is_a_difference_although_all_losses_agree():
    result = replayed(LOSSES, StateCompared(END, "weight", 1e-9))
    assert outcome(result) == ("different", 1)
    assert (result.comparison.difference.since, result.comparison.difference.step) == (0, 3)


@pytest.mark.parametrize("state", [None, StateCompared(END, error="it cannot be read")])
@pytest.mark.parametrize("recorded", [None, {}])
def test_steps_are_not_equal_without_a_checkpoint_after_them(state, recorded):
    assert outcome(replayed(LOSSES, state, recorded=recorded)) == ("incomplete", 2)


def test_a_replay_that_fails_is_not_equal():
    result = replayed(LOSSES, StateCompared(END))
    result.failure = Ended("the script has raised")
    assert outcome(result) == ("incomplete", 2)


def test_rounding_is_accepted_only_with_varying_kernels_and_is_not_called_equal():
    rounded = [4.0001, *LOSSES[1:]]
    assert outcome(replayed(rounded, StateCompared(END, "weight", 1e-4), is_exact=False)) == ("close", 0)
    assert outcome(replayed([5.0, *LOSSES[1:]], StateCompared(END), is_exact=False)) == ("different", 1)


def test_another_value_counts_only_if_it_has_agreed_at_first():
    noisy = replayed(LOSSES, StateCompared(END), other=[2.0] * 4)
    assert (noisy.verdict, len(noisy.comparison.not_compared)) == ("equal", 1)
    difference = replayed(LOSSES, other=[1.0, 2.0, 1.0, 1.0]).comparison.difference
    assert (difference.name, difference.since, difference.step) == ("other", 1, 1)


def largest_difference(ours, theirs):
    found = compare(END, ours, theirs, sketches=False)
    return found.tensor, found.relative


def test_tensors_are_compared_by_their_bits():
    state = {"a": torch.tensor([1.0, torch.nan, torch.inf]), "b": torch.ones(3).bfloat16(), "step": torch.tensor(3)}
    assert largest_difference(state, {name: one.clone() for name, one in state.items()}) == ("", 0.0)
    name, relative = largest_difference(state, state | {"a": torch.tensor([1.0 + 2**-23, torch.nan, torch.inf])})
    assert (name, relative) == ("a", pytest.approx(2**-23))
    assert largest_difference(state, state | {"a": torch.ones(3)}) == ("a", math.inf)
    assert largest_difference(state, {"a": state["a"], "b": state["b"]}) == ("step", math.inf)


def confirmed(stored, states, losses=(LOSSES, LOSSES)):
    """Return the result of two replays with varying kernels, which have these states and losses."""
    first, second = (
        [
            Began("2", is_exact=False),
            *(StepValues(step, {"loss": loss}) for step, loss in enumerate(own)),
            compare(END, state, stored, sketches=True),
        ]
        for state, own in zip(states, losses, strict=True)
    )
    return Result(range(4), replayed([], is_exact=False).comparison.confirmed(first, second))


def noisy_state(seed, noise=1e-3):
    errors = torch.randn(3, 200, generator=torch.Generator().manual_seed(seed))
    return {"large": 100 * (1 + noise * errors[0]), "small": 1e-6 * (1 + noise * errors[1]), "only noise": errors[2]}


def test_a_tensor_may_differ_as_much_as_two_replays_do_and_hides_no_other():
    stored, *states = map(noisy_state, range(3))
    assert outcome(confirmed(stored, states)) == ("close", 0)
    for name, factor in [("small", 1.1), ("only noise", 1000), ("only noise", math.nan)]:
        assert confirmed(stored | {name: factor * stored[name]}, states).comparison.difference.name == name


def test_replays_that_drift_far_apart_verify_nothing():
    stored, *states = (noisy_state(seed, 1.0) for seed in range(3))
    assert outcome(confirmed(stored, states)) == ("incomplete", 2)


@pytest.mark.parametrize(("second", "verdict"), [(0.9, "close"), (1.21, "different"), (math.inf, "different")])
def test_a_loss_differs_only_if_a_second_replay_confirms_it(second, verdict):
    assert confirmed({}, [{}, {}], [[*LOSSES[:3], last] for last in (1.2, second)]).verdict == verdict


@pytest.mark.parametrize(("norm", "differs"), [(1 + 2e-7, False), (1 + 1e-4, True)])
def test_only_the_last_bits_of_a_gradient_norm_may_differ(norm, differs):
    comparison = replayed([], recorded={GRADIENT_NORM: [1.0] * 4}).comparison
    comparison.add_step(StepValues(0, {GRADIENT_NORM: norm}))
    assert (comparison.difference is not None) == differs
