"""Tests of the default guard's verdicts on series of losses and gradient norms."""

import math
import random

import pytest

from orch_core import plugins
from orch_core.contracts.errors import PluginError
from orch_core.contracts.guard import Action, ShardReport, StepReport


def verdicts(losses, norms=None, sizes=None, **options):
    """Return the verdicts by step, on steps with two shards. The given values are those of shard 1."""
    guard, history, found = plugins.installed().make_guard("default", options), {}, {}
    for step, loss in enumerate(losses):
        norm = 1.0 if norms is None else norms[step]
        shards = [ShardReport(0, 0.01, 0.0, 0.0, {}), ShardReport(1, 0.99, loss, norm, {})]
        if verdict := guard.judge(StepReport(step, 64 if sizes is None else sizes[step], shards), history):
            found[step] = verdict
    return found


def noisy(count, level=1.0, spread=0.05, seed=0):
    draw = random.Random(seed)
    return [level * draw.lognormvariate(0, spread) for _ in range(count)]


HEALTHY = {
    "steady": noisy(3000),
    "heavy tails": noisy(3000, spread=0.8),
    "falling": [10 * value / (1 + step) for step, value in enumerate(noisy(3000))],
    "rising": [value * (1 + step / 50) for step, value in enumerate(noisy(3000))],
    "a fitted classifier": [*noisy(20, 2.3), *noisy(500, 1e-4), 0.1, *noisy(500, 1e-4)],
    "negative": [value - 1.0 for value in noisy(3000)],
    "zero until a reward": [0.0] * 300 + noisy(300),
    "not logged": [None] * 100,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_training_raises_no_alarm(name):
    assert verdicts(HEALTHY[name], HEALTHY[name] if name != "negative" else None) == {}


def test_a_small_last_batch_raises_no_alarm():
    losses = [*noisy(100), 8.0]
    assert verdicts(losses, sizes=[64] * 100 + [2]) == {}
    assert [*verdicts(losses)] == [100]


@pytest.mark.parametrize("step", [3, 15, 16, 500])
def test_a_spike_is_reported_once_with_its_shard(step):
    found = verdicts([*noisy(step), 1e6, 3e4, 8e4, *noisy(50, 300.0), *noisy(300), 1e6, *noisy(5)])
    assert {at: (one.action, one.shard) for at, one in found.items()} == dict.fromkeys(
        (step, step + 353), (Action.REPORT, 1)
    )


def test_a_spike_of_the_gradient_norm_alone_is_reported():
    [verdict] = verdicts([None] * 51, [*noisy(50), 40.0]).values()
    assert verdict.reason.startswith("the gradient norm is 39.6 instead of about ")


def test_a_skipped_spike_does_not_hide_the_next_one():
    found = verdicts([*noisy(50), 1e6, 1e3, *noisy(5), 50.0], spikes="skip")
    assert {at: one.action for at, one in found.items()} == dict.fromkeys((50, 51, 57), Action.SKIP)


@pytest.mark.parametrize(("spikes", "actions"), [("stop", [Action.STOP]), ("off", [])])
def test_spikes_can_stop_the_job_or_be_ignored(spikes, actions):
    assert [one.action for one in verdicts([*noisy(50), 1e6], spikes=spikes).values()] == actions


def test_non_finite_steps_are_reported_once_or_all_skipped():
    losses = [1.0, math.nan, math.inf, 1.0, math.nan]
    assert [*verdicts(losses)] == [1]
    assert [*verdicts(losses, non_finite="skip")] == [1, 2, 4]


@pytest.mark.parametrize("options", [{"max-skips": "0"}, {"spike-factor": "nan"}, {"spikes": "yes"}, {"spike": "off"}])
def test_a_wrong_option_is_refused(options):
    with pytest.raises(PluginError, match="guard plugin 'default'"):
        verdicts([], **options)
