"""The search for the samples that make a shard's loss or gradient non-finite or very large.

A trial computes the shard with some of its samples replaced by others of the same shard. So every trial has the shard's
size, which carried values, micro-batches and models with a fixed batch size need. Halving finds the worst sample, and a
last trial without it shows whether it is the cause.
"""

import math
import statistics
from collections.abc import Callable, Generator, Sequence
from itertools import cycle

from orch_replay.messages import Cause, Measure, PassResult

MEASURES: tuple[Measure, ...] = ("loss", "gradient_norm")
STANDS_OUT = 2.0  # times the median of the other shards
REMAINDER = 0.25  # of the excess may be left without the samples that cause it
MOST_SAMPLES = 8  # per shard
MOST_SHARDS = 8

Trial = tuple[int, ...]  # for each position in a shard, the position of the sample that is put there


def suspects(shards: Sequence[PassResult]) -> list[Cause]:
    """Return the shards that are not finite, or else those that stand out, the worst first and each one once."""
    counted = [result for result in shards if result.counts]
    found = []
    for result in counted:
        for measure in MEASURES:
            others = [value_of(other, measure) for other in counted if other is not result]
            finite = [value for value in others if value is not None and math.isfinite(value)]
            if (value := value_of(result, measure)) is not None:
                found.append(Cause(result.shard, measure, value, statistics.median(finite) if finite else None))
    non_finite = [cause for cause in found if not math.isfinite(cause.value)]
    alone = [cause for cause in reversed(found) if len(counted) == 1 and cause.value > 0]
    large = sorted((cause for cause in found if _ratio(cause) >= STANDS_OUT), key=_ratio, reverse=True)
    worst: dict[int, Cause] = {}
    for cause in non_finite or alone or [one for one in large if _ratio(one) ** 2 >= _ratio(large[0])]:
        worst.setdefault(cause.shard, cause)
    return [*worst.values()][:MOST_SHARDS]


def value_of(result: PassResult, measure: Measure) -> float | None:
    """Return a pass's loss or gradient norm. If the script has left the pass after a NaN, its loss counts as NaN."""
    if measure == "gradient_norm":
        return result.gradient_norm
    return math.nan if result.loss is None and result.gradient_norm is None and result.non_finite else result.loss


def search[Item](
    cause: Cause, count: int, compute: Callable[[Trial], Generator[Item, None, float]]
) -> Generator[Item, None, tuple[list[int], float | None]]:
    """Find the samples behind a suspect shard of `count` samples. `compute` runs a trial and returns the measure.

    Returns:
        Their positions, or none if no few samples explain the value, and the shard's value without them.
    """
    if count == 1:
        return ([] if cause.usual is None else [0]), None
    is_finite = math.isfinite(cause.value)
    most = min(MOST_SAMPLES, count - 1) if not is_finite else 1 if cause.usual is None else min(count // 4, 4) or 1
    rest = [*range(count)]
    removed = list[int]()
    while len(removed) < most:
        candidates = rest
        cleared = list[int]()
        while len(candidates) > 1:
            halves = (candidates[: len(candidates) // 2], candidates[len(candidates) // 2 :])
            values = []
            for half in halves:
                value = yield from compute(_trial(half, cleared or half, count))
                values.append(value if math.isfinite(value) else math.inf)
            worse = int(values[1] > values[0])
            candidates = halves[worse]
            if _is_ordinary(cause, values[1 - worse]):
                cleared += halves[1 - worse]
        removed += candidates
        rest = [position for position in rest if position not in candidates]
        if _is_ordinary(cause, without := (yield from compute(_trial(rest, rest, count)))):
            return sorted(removed), without
    return [], None


def _trial(kept: Sequence[int], fillers: Sequence[int], count: int) -> Trial:
    stay = {*kept}
    others = cycle(fillers)
    return tuple(position if position in stay else next(others) for position in range(count))


def _is_ordinary(cause: Cause, value: float) -> bool:
    """Return whether `value` has lost most of what has made the shard suspect."""
    usual = cause.usual or 0.0
    is_smaller = not math.isfinite(cause.value) or value - usual <= REMAINDER * (cause.value - usual)
    return math.isfinite(value) and is_smaller


def _ratio(cause: Cause) -> float:
    if cause.usual is None or cause.usual < 0 or cause.value <= 0:
        return 0.0
    return cause.value / cause.usual if cause.usual else math.inf
