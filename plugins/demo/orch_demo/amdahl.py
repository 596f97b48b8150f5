"""A fit of Amdahl's law to measured step times: a step lasts ``fixed + shared / workers`` seconds.

`shared` is the work that is divided among the workers, and `fixed` is the work that each does in full (Amdahl, 1967).
An exchange that sends each byte once, as orch's do, costs ``c * (n - 1) / n``, which has the same form. Costs that grow
with the number of workers, such as waiting for the slowest, are not modelled.
"""

import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

RESAMPLED = 400
OUTSIDE = 0.1  # of the resampled fits lie below what is shown, and as many above

Sample = tuple[int, float]  # workers, seconds per step


@dataclass(frozen=True, slots=True)
class Fit:
    fixed_s: float
    shared_s: float

    def step_s(self, workers: int) -> float:
        return self.fixed_s + self.shared_s / workers

    def speed_up(self, workers: int) -> float:
        """Return the predicted speed-up over one worker."""
        return self.step_s(1) / self.step_s(workers)


def fit(samples: Sequence[Sample]) -> Fit:
    """Return the non-negative least-squares fit. The samples must cover at least two worker counts."""
    shares = [1 / workers for workers, _ in samples]
    times = [time for _, time in samples]
    slope, intercept = statistics.linear_regression(shares, times)
    if slope < 0:
        return Fit(statistics.fmean(times), 0.0)
    if intercept < 0:
        return Fit(0.0, sum(x * y for x, y in zip(shares, times, strict=True)) / sum(x * x for x in shares))
    return Fit(intercept, slope)


def error(samples: Sequence[Sample], found: Fit) -> float:
    """Return the largest relative difference between the fit and the mean step time at any worker count."""
    return max(abs(found.step_s(workers) / mean - 1) for workers, mean in means(samples).items())


def means(samples: Sequence[Sample]) -> dict[int, float]:
    """Return the mean seconds per step, by number of workers."""
    sizes = sorted({workers for workers, _ in samples})
    return {size: statistics.fmean(time for workers, time in samples if workers == size) for size in sizes}


def speed_up_range(samples: Sequence[Sample], workers: int) -> tuple[float, float]:
    """Return a bootstrap interval (10th to 90th percentile) for the predicted speed-up with `workers`.

    The interval shows the effect of measurement noise, not whether the model is right.
    """
    chance = random.Random(1)
    by_size = [[s for s in samples if s[0] == size] for size in means(samples)]
    drawn = sorted(
        fit([one for group in by_size for one in chance.choices(group, k=len(group))]).speed_up(workers)
        for _ in range(RESAMPLED)
    )
    outside = int(OUTSIDE * RESAMPLED)
    return drawn[outside], drawn[-outside - 1]
