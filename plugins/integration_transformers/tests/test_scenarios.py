"""Small trainings give the numbers of plain Python on three shards, and batches are split where that is safe."""

import os
from pathlib import Path

import pytest

from tests.support import scenarios

pytestmark = [pytest.mark.live, pytest.mark.timeout(600), pytest.mark.always]

SCRIPTS = Path(__file__).parent / "scripts"
ENVIRONMENT = {"PYTHONPATH": older} if (older := os.environ.get("TRANSFORMERS")) else {}
BATCH = 9
LOSS = "the loss of a batch is not the mean"

# By scenario: whether micro-batches are split, and what the one message has to name.
TRAINER = {
    "mean": (True, None),
    "two micro-batches": (True, None),
    "four micro-batches": (False, None),
    "divides by accumulation": (True, None),
    "tokens": (True, None),
    "tokens, two micro-batches": (True, None),
    "totals": (True, None),
    "totals, two micro-batches": (True, None),
    "logs in compute_loss": (True, None),
    "batch sampler": (True, None),
    "wrapped loader": (False, None),
    "contrastive": (False, LOSS),
    "contrastive, three micro-batches": (False, None),
    "class weights": (False, LOSS),
    "sum": (False, LOSS),
    "BatchNorm": (False, "running_mean"),
    "standard deviation": (False, "trainer.own"),
    "no room for trials": (False, "a trial has run out of the device's memory"),
}
TRAINER_IN_CI = [
    "mean",
    "four micro-batches",
    "tokens",
    "totals",
    "logs in compute_loss",
    "wrapped loader",
    "contrastive",
    "contrastive, three micro-batches",
    "class weights",
    "sum",
    "BatchNorm",
    "standard deviation",
]
LOOPS = {
    "totals": (True, None),
    "meter": (False, "losses.total"),
    "contrastive": (False, LOSS),
    "in functions": (True, None),
    "shared function": (True, None),
    "in eval mode": (True, None),
    "loss with a buffer": (True, "criterion._buffers"),  # the check for values that passes leave behind
    "while": (True, None),
    "next": (False, "not read by a `for` loop"),
    "wrapped": (False, "doubled()"),
    "second stream": (False, "the loss reads the iterator replay._batches"),
    "operand before the step": (False, "reads y before the call"),
    "operand after the step": (True, None),
    "skips": (False, "skips a batch because of its samples"),
    "zero at first": (True, None),
}


@pytest.mark.parametrize("names", scenarios.by_tier(TRAINER, TRAINER_IN_CI))
@pytest.mark.proves("same result or a message")
def test_a_trainer_computes_what_it_computes_under_plain_python(tmp_path, names):
    found = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, names, ENVIRONMENT)
    scenarios.check(found, {name: TRAINER[name] for name in names}, BATCH)


def test_batch_splitting_trials_consume_no_samples_from_a_trainers_second_data_stream(tmp_path):
    (found,) = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, ["second stream"], ENVIRONMENT).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert "the loss reads the iterator trainer._batches" in found.messages[-1]


@pytest.mark.thorough
def test_every_worker_computes_an_object_that_the_loss_stores_and_that_cannot_be_sent(tmp_path):
    (found,) = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, ["unsendable object"], ENVIRONMENT).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert "so every worker computes such a batch again" in str(found.messages)


@pytest.mark.thorough
def test_a_large_tensor_that_the_loss_stores_costs_no_further_pass(tmp_path):
    (found,) = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, ["large tensor"], ENVIRONMENT).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert found.is_split(BATCH)
    assert ["so it is saved as None" in message for message in found.messages] == [True], found.messages


@pytest.mark.thorough
def test_a_job_with_one_shard_has_the_large_tensor_that_the_loss_stores(tmp_path):
    environment = {**ENVIRONMENT, "ORCH_SHARDS": "1"}
    (found,) = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, ["large tensor"], environment).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert ["computes such a batch again" in message for message in found.messages] == [True], found.messages


@pytest.mark.thorough
def test_batches_stay_whole_if_a_value_differs_between_equal_passes(tmp_path):
    (found,) = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, ["unrepeatable value"], ENVIRONMENT).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert not found.is_split(BATCH)
    assert "trainer.spread differs between equal passes" in found.messages[-1]


def test_batches_of_an_accelerate_loop_are_not_split_if_replaying_its_body_would_change_the_result(tmp_path):
    names = ["second stream", "operand before the step", "operand after the step", "skips"]
    found = scenarios.run(SCRIPTS / "loop_scenarios.py", tmp_path, names, ENVIRONMENT)
    scenarios.check(found, {name: LOOPS[name] for name in names}, BATCH)


def test_what_only_a_late_step_shows_is_computed_again_or_ends_the_job(tmp_path):
    names = ["zero at first", "after a warm-up", "late object", "late object, read"]
    found = scenarios.run(SCRIPTS / "loop_scenarios.py", tmp_path, names, ENVIRONMENT)
    assert "latest is set while the loss is computed, but cannot be sent" in found.pop("late object, read").error
    unread = found.pop("late object")
    assert unread.ours == pytest.approx(unread.plain, abs=1e-4), unread.error
    error = found.pop("after a warm-up").error
    assert "of step 22 differs when the batch is divided" in error
    assert "The trial of step 20 has passed, so steps 21 to 22 may be wrong" in error
    scenarios.check(found, {"zero at first": LOOPS["zero at first"]}, BATCH)


@pytest.mark.thorough
def test_a_trainer_splits_batches_with_random_ops_reuses_passes_in_trials_and_refuses_weight_changes_in_the_loss(
    tmp_path,
):
    names = ["mean", "dropout", "noise", "moves weights", "moves weights, one sample"]
    found = scenarios.run(SCRIPTS / "trainer_scenarios.py", tmp_path, names, ENVIRONMENT)
    random = found["dropout"], found["noise"]
    moves = found["moves weights"], found["moves weights, one sample"]
    assert [(one.error, one.messages, one.is_split(BATCH)) for one in random] == [("", [], True)] * 2
    assert found["mean"].sizes[:6] == [BATCH, 3, BATCH - 3] * 2  # the trial reuses the pass of its step
    assert all("the script changes parameters while it computes the loss" in one.error for one in moves)


@pytest.mark.thorough
def test_a_loop_for_accelerate_computes_what_it_computes_under_plain_python(tmp_path):
    found = scenarios.run(SCRIPTS / "loop_scenarios.py", tmp_path, env=ENVIRONMENT)
    cycle, folds = found.pop("cycle"), found.pop("folds")
    del found["after a warm-up"], found["late object"], found["late object, read"]
    scenarios.check(found, LOOPS, BATCH)
    assert "itertools.cycle() repeats the batches of the first epoch" in cycle.error
    assert "cannot find its place in the loop over (0.1, 0.2)" in folds.error
