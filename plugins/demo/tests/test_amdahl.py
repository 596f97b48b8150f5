"""The fit finds what made the times, and its range is as wide as they are noisy."""

import random

import pytest

from orch_demo.amdahl import Fit, error, fit, speed_up_range
from orch_demo.scenarios.efficiency import sizes


def times(truth: Fit, *workers: int, noise: float = 0.0) -> list[tuple[int, float]]:
    chance = random.Random(3)
    return [(n, truth.step_s(n) * (1 + noise * chance.uniform(-1, 1))) for n in workers for _ in range(4)]


def test_it_finds_both_parts():
    found = fit(times(Fit(0.02, 0.08), 1, 2, 4))
    assert (found.fixed_s, found.shared_s) == pytest.approx((0.02, 0.08))
    assert found.speed_up(1) == 1
    assert found.speed_up(8) == pytest.approx(0.1 / 0.03)
    assert error(times(Fit(0.02, 0.08), 1, 2, 4), found) == pytest.approx(0)


def test_no_part_is_below_zero():
    slower = fit([(1, 0.1), (2, 0.2)])
    assert slower == Fit(pytest.approx(0.15), 0.0)
    faster_than_possible = fit([(1, 0.1), (2, 0.02)])
    assert faster_than_possible.fixed_s == 0
    assert faster_than_possible.speed_up(2) == pytest.approx(2)


def test_the_range_holds_the_truth_and_grows_with_the_noise():
    truth = Fit(0.02, 0.08)
    low, high = speed_up_range(times(truth, 1, 2, 4, noise=0.1), 8)
    assert low < truth.speed_up(8) < high
    calm_low, calm_high = speed_up_range(times(truth, 1, 2, 4, noise=0.01), 8)
    assert calm_high - calm_low < high - low


def test_a_form_that_does_not_fit_shows_an_error():
    samples = [(1, 0.1), (2, 0.05), (4, 0.1)]  # the fourth worker only disturbs
    assert error(samples, fit(samples)) > 0.2


@pytest.mark.parametrize(("cores", "measured"), [(1, [1, 2]), (2, [1, 2]), (3, [1, 2, 3]), (6, [1, 2, 3, 4, 6])])
def test_there_are_always_two_sizes_and_one_worker_per_core_at_most(cores: int, measured: list[int]):
    assert sizes(cores) == measured
