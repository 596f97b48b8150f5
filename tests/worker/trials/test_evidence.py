"""Tests of when orch stops testing whether a script's batches can be split."""

from orch_runtime.worker.trials.evidence import MAX_ATTEMPTS, MAX_OVERFLOWS, Evidence


def test_overflows_of_a_scaled_gradient_do_not_use_up_the_attempts_unless_they_never_end():
    endless = MAX_ATTEMPTS + MAX_OVERFLOWS
    assert not Evidence(attempts=MAX_ATTEMPTS).wants_trial(step=1)
    assert Evidence(attempts=endless - 1, overflows=endless - 1).wants_trial(step=1)
    assert not Evidence(attempts=endless, overflows=endless).wants_trial(step=1)
