"""Tests of when orch tests whether a script's batches can be split, and of what a failed test shows."""

from itertools import pairwise

import pytest

from orch_runtime.worker.trials.evidence import (
    FIRST_TRIALS,
    LOSS_OBSTACLE,
    MAX_ATTEMPTS,
    MAX_OVERFLOWS,
    Division,
    Evidence,
)


def test_overflows_of_a_scaled_gradient_do_not_use_up_the_attempts_unless_they_never_end():
    endless = MAX_ATTEMPTS + MAX_OVERFLOWS
    assert not Evidence(attempts=MAX_ATTEMPTS).wants_trial(1, 2, None)
    assert Evidence(attempts=endless - 1, overflows=endless - 1).wants_trial(1, 2, None)
    assert not Evidence(attempts=endless, overflows=endless).wants_trial(1, 2, None)


@pytest.mark.parametrize("shards", [2, 3, 8])
def test_trials_cover_a_long_job_evenly_and_one_is_near_its_end(shards):
    steps = 100_003
    tried = [step for step in range(steps) if Evidence(trials=FIRST_TRIALS).wants_trial(step, shards, steps)]
    assert tried[:4] == [10, 20, 40, 80]
    assert max(later - earlier for earlier, later in pairwise(tried)) == 640 * shards
    assert steps - tried[-1] < 5


@pytest.mark.parametrize(
    ("later", "refuted"),
    [
        (Evidence(split=[], obstacle=LOSS_OBSTACLE), "the gradient"),
        (Evidence(split=["tokens"]), "the gradient"),
        (Evidence(split=[], obstacle="buffer mean depends on the whole batch"), ""),
        (Evidence(part_rules={"best": ["max"]}), ""),  # earlier steps have used a rule only where both agreed
        (Evidence(part_rules={"best": []}), "best"),
        (Evidence(part_rules={"best": ["max"], "new": []}), ""),
    ],
)
def test_a_later_trial_blames_earlier_steps_only_for_what_they_have_relied_on(later, refuted):
    earlier = Evidence(trials=FIRST_TRIALS, part_rules={"best": ["sum", "max"]})
    later.part_rules.setdefault("best", ["sum", "max"])
    assert later.refutes(earlier, Division.SPLIT) == refuted
