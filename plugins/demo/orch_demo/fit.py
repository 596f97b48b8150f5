"""What more workers would bring: a step lasts ``fixed + shared / workers`` seconds.

`shared` is what the workers share out, `fixed` what each of them does anyway (Amdahl, 1967). An exchange that sends
each byte once, as orch's do, costs ``c * (n - 1) / n``, which has the same form. What grows with the number of
workers, such as waiting for the slowest of them, is not in it.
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
        """Beside one worker."""
        return self.step_s(1) / self.step_s(workers)


def fit(samples: Sequence[Sample]) -> Fit:
    """Least squares, with neither part below zero. At least two numbers of workers are needed."""
    shares, times = [1 / workers for workers, _ in samples], [time for _, time in samples]
    slope, intercept = statistics.linear_regression(shares, times)
    if slope < 0:
        return Fit(statistics.fmean(times), 0.0)
    if intercept < 0:
        return Fit(0.0, sum(x * y for x, y in zip(shares, times, strict=True)) / sum(x * x for x in shares))
    return Fit(intercept, slope)


def error(samples: Sequence[Sample], found: Fit) -> float:
    """The largest difference between the fit and the mean of one number of workers, as a part of that."""
    return max(abs(found.step_s(workers) / mean - 1) for workers, mean in means(samples).items())


def means(samples: Sequence[Sample]) -> dict[int, float]:
    """Seconds per step, by number of workers."""
    sizes = sorted({workers for workers, _ in samples})
    return {size: statistics.fmean(time for workers, time in samples if workers == size) for size in sizes}


def speed_up_range(samples: Sequence[Sample], workers: int, seed: int = 1) -> tuple[float, float]:
    """Between which most fits lie if the measurements of each size are drawn anew from those there are (the bootstrap).

    It shows how much the machine's noise matters, and nothing of whether the form is right.
    """
    chance, by_size = random.Random(seed), [[s for s in samples if s[0] == size] for size in means(samples)]
    drawn = sorted(
        fit([one for group in by_size for one in chance.choices(group, k=len(group))]).speed_up(workers)
        for _ in range(RESAMPLED)
    )
    outside = int(OUTSIDE * RESAMPLED)
    return drawn[outside], drawn[-outside - 1]
