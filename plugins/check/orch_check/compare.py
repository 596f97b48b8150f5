"""Compares the traces of runs. Steps are numbered from 1, and every difference is relative.

Two jobs with the same shards should have the same bits. If they do before a kill, any difference after it counts;
otherwise only one above the tolerance does. Plain Python and two workers add in another order, so a difference counts
only if rounding does not explain it, and if it is much larger than the difference between two runs of plain Python
with other random numbers. At a low precision, a run with other rounding measures how much rounding explains.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orch_check.trace_files import (
    ADAPTIVE_RATE,
    ALL_PARAMETERS,
    FIRST_STEPS,
    MAIN,
    RATE,
    Sketch,
    Step,
    Trace,
    slot_of,
    successors_of_main,
)

GRADIENTS = "gradients"
WEIGHTS = "weights"
SAMPLES = "samples"
STEP_COUNT = "number of steps"
TOLERANCE = 2e-3
LOW_PRECISION = {"tf32": 1e-2, "16 bits": 5e-2}  # a fact of a trace -> the tolerance that it needs
WEIGHT_TOLERANCE = 0.05  # of the distance moved: Adam makes whole steps of gradients that are only rounding errors
SMALL_TENSOR = 0.1  # a gradient counts as at least this share of the whole one, since it may be only rounding errors
ZERO = 1e-4  # a logged value counts as at least this large
JUMP = 10.0  # rounding errors grow by less than this factor in one step
TIE = 0.05  # ... unless they tip a ReLU or a maximum the other way, which is suspected up to this difference
NOISE_FACTOR = 4.0  # a difference must be this many times the one that other random numbers make
NOISE_STEPS = 4  # ... over at least this many steps
ROUNDING_FACTOR = 3.0  # a difference must be this many times the one that other rounding makes
WIDEST = 0.5  # a larger difference of gradients never counts as rounding
CLOSE = 1e-4  # runs whose gradients differ by more may soon differ in a discrete result, such as an accuracy
LEAP = 0.25  # no tie takes close gradients this far apart in one step
SAME_START = 1e-6
USELESS = 1.0  # a comparison with this tolerance would accept gradients of zero
MEASUREMENT = re.compile(  # names of logged values that describe the machine, not the training
    r"(?<![a-z])((run|wall|up)?time|timestamp|elapsed|duration|eta|seconds?|secs?|ms|throughput|speed|(t|g)?flops?|flos"
    r"|mfu|mem|memory|vram)(?![a-z])|[_/]s \(",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class Difference:
    """The difference in one quantity at one step."""

    quantity: str  # "gradients", "weights", the name of a logged value, or the label of a part of the state
    step: int
    relative: float
    detail: str  # the parameter that differs most, or both values


@dataclass(slots=True)
class Comparison:
    differences: list[Difference] = field(default_factory=list)  # the first of each quantity
    not_compared: list[str] = field(default_factory=list)
    inconclusive: list[str] = field(default_factory=list)  # quantities whose differences may have a harmless cause
    ignored: list[str] = field(default_factory=list)  # the notes in `not_compared` that do not limit the verdict
    before_kill: bool = False  # the two jobs differ without the kill or the stop, too
    is_inexact: bool = False  # ... at least in their last bits
    first_state: Difference | None = None  # the setting or tensor in which two exact jobs differ first


Series = dict[str, list[Difference]]  # by quantity
Pairs = Sequence[tuple[int, Step, Step]]  # a step's number, and that step in the expected run and in the other run


def default_tolerance(*traces: Trace) -> float:
    """Return the relative difference that rounding may cause, at the precision that the script uses."""
    return max([TOLERANCE, *(LOW_PRECISION.get(fact, 0.0) for trace in traces for fact in trace.facts)])


def start_alike(one: Trace, other: Trace) -> bool:
    """Return whether two runs begin with the same weights."""
    first = one.steps[0].initial
    second = other.steps[0].initial
    return _distance(first, second) <= SAME_START * _norm(first)


def measure_rounding(plain: Trace, rounded: Trace) -> Series:
    """Return the differences between plain Python and the same with other rounding."""
    return _measure(in_order(plain, rounded)) if rounded.steps and start_alike(plain, rounded) else {}


def rounding_limit(rounding: Series, quantity: str, step: int) -> float:
    """Return the difference that the measured `rounding` explains in a step.

    Runs drift apart, so later steps do not count, except for a logged value: one number may agree by chance.
    """
    until = step if quantity in (GRADIENTS, WEIGHTS) else step + NOISE_STEPS
    seen = [found.relative for found in rounding.get(quantity, ()) if found.step <= until]
    limit = ROUNDING_FACTOR * max(filter(math.isfinite, seen), default=0.0)
    return min(limit, WIDEST) if quantity == GRADIENTS else limit


def comparable_steps(plain: Trace, job: Trace, first_steps: int) -> int:
    """Return the number of steps in which the values of two runs can be compared, although they round differently.

    Any two long runs drift apart. So after `first_steps`, the comparison continues only while the gradients are close.
    If they part in one leap, it includes enough further steps to tell a fault from random numbers.
    """
    measured = _measure(in_order(plain, job))[GRADIENTS]
    apart = next((found for found in measured if found.relative > CLOSE), None)
    if apart is None:
        return len(measured)
    last = apart.step - 1 + (NOISE_STEPS if apart.relative > LEAP else 0)
    return min(max(last, first_steps), len(measured))


def compare_shards(
    plain: Trace, job: Trace, tolerance: float, varied: Trace | None = None, rounding: Series | None = None
) -> Comparison:
    """Compare plain Python with a job's main worker. `varied` is plain Python with other random numbers."""
    result = Comparison()
    if not start_alike(plain, job):
        result.not_compared.append(
            "plain Python with two workers, because they begin with different weights: seed the generator that "
            "initializes the model"
        )
        return result
    series = _beyond(rounding, _measure(in_order(plain, job)))
    noise = _beyond(rounding, _measure(in_order(plain, varied))) if varied else {}
    drift = next((found.step for found in series.get(GRADIENTS, ()) if found.relative > tolerance), math.inf)
    hidden: dict[str, list[str]] = {}  # reason -> quantities
    for quantity, measured in series.items():
        limit = _limit(quantity, tolerance)
        if all(found.relative <= limit for found in measured):
            continue
        own_noise = noise.get(quantity, [])
        noisy_from = _first_noisy_step([*noise.get(GRADIENTS, []), *own_noise], varied, tolerance)
        exact = [found for found in measured if found.step < noisy_from and found.step <= drift]
        if found := _first_jump(exact, limit) or _above_noise(measured, own_noise, noisy_from, limit):
            result.differences.append(found)
        elif drift >= noisy_from:
            hidden.setdefault(_hidden_by_noise(noise[GRADIENTS], noisy_from), []).append(quantity)
        elif all(found.quantity != GRADIENTS for found in result.differences):
            reason = f"from step {drift} on, where the runs drift apart gradually, as rounding errors do"
            hidden.setdefault(reason, []).append(quantity)
    result.not_compared += [f"{', '.join(quantities)} {reason}" for reason, quantities in hidden.items()]
    result.inconclusive = [quantity for quantities in hidden.values() for quantity in quantities]
    logged = {name for step in plain.steps for name in step.logged}
    unmatched = {name for name in logged - series.keys() if not MEASUREMENT.search(name)}
    in_job = {name for step in job.steps for name in step.logged}
    if missing := sorted(unmatched - in_job):
        result.not_compared.append(f"{', '.join(missing)}, which only plain Python has logged")
    if shifted := sorted(unmatched & in_job):
        result.not_compared.append(f"{', '.join(shifted)}, which plain Python and the job log at different steps")
    if measurements := sorted(filter(MEASUREMENT.search, logged)):
        result.ignored.append(f"{', '.join(measurements)}, taken by name to measure time or memory")
        result.not_compared += result.ignored
    return result


def step_of_tie(comparison: Comparison) -> int | None:
    """Return the step of the first difference if a tipped ReLU or maximum could cause it, and otherwise None.

    Such a tie changes the gradients a little, and nothing else in its step.
    """
    first = min(comparison.differences, key=lambda found: (found.step, found.quantity == GRADIENTS), default=None)
    return first.step if first and first.quantity == GRADIENTS and first.relative <= TIE else None


def compare_jobs(
    calm: Mapping[str, Trace],
    disturbed: Mapping[str, Trace],
    tolerance: float,
    rounding: Series | None = None,
    *,
    ended: bool = True,
    first_steps: int = FIRST_STEPS,
) -> Comparison:
    """Compare each worker of a job with a kill or a resume against the worker in its slot of the job `calm`.

    `ended` is False if the disturbed job has failed, so that it lacks steps. Jobs that differ in their last bits even
    before the failure drift apart, so only their schedule is compared after `first_steps`.
    """
    references = {slot_of(worker): trace for worker, trace in calm.items()}
    pairs = [pair for worker, trace in disturbed.items() for pair in _by_position(references[slot_of(worker)], trace)]
    pairs.sort(key=lambda pair: pair[0])
    early = _by_position(calm[MAIN], disturbed[MAIN])  # the failure cannot have affected the first main worker
    if any(found.relative > 0 for found in _measure(early).get(GRADIENTS, ())):
        result = _compare_inexact(_until(first_steps, early), _until(first_steps, pairs), tolerance, rounding)
        if not result.differences and ADAPTIVE_RATE not in calm[MAIN].facts:
            result.differences += rate_differences(pairs, TOLERANCE)
        if len(calm[MAIN].steps) > first_steps and not result.before_kill:
            result.not_compared.append(f"the jobs' values after step {first_steps}, because their last bits add up")
    else:
        result = _first_differences(_measure(early), _measure(pairs), lambda _: 0.0)
        result.first_state = _first_state(pairs)
    result.before_kill |= not start_alike(calm[MAIN], disturbed[MAIN])
    result.differences += sample_differences(pairs)
    if ended:
        replaced = _by_position(calm[MAIN], successors_of_main(disturbed))
        unlogged = {name for _, due, step in replaced for name in due.logged.keys() - step.logged.keys()}
        if missing := sorted(name for name in unlogged if not MEASUREMENT.search(name)):
            result.not_compared.append(f"{', '.join(missing)} at steps where the new main worker has not logged them")
        made = {step.position for trace in disturbed.values() for step in trace.steps}
        if len(made) != len(calm[MAIN].steps):
            result.differences.append(count_difference(len(calm[MAIN].steps), len(made)))
    return result


def sample_differences(pairs: Pairs) -> list[Difference]:
    """Return the first difference in the number of samples that orch has read, if there is one."""
    for number, due, step in pairs:
        if due.samples and step.samples and due.samples != step.samples:
            detail = f"{step.samples} so far instead of {due.samples}"
            return [Difference(SAMPLES, number, abs(step.samples / due.samples - 1), detail)]
    return []


def rate_differences(pairs: Pairs, tolerance: float) -> list[Difference]:
    """Return the first difference above `tolerance` in each learning rate."""
    first: dict[str, Difference] = {}
    for number, due, step in pairs:
        for name in sorted(name for name in due.logged.keys() & step.logged.keys() if name.endswith(RATE)):
            relative = _ratio(_gap(due.logged[name], step.logged[name]), abs(due.logged[name]))
            if relative > tolerance:
                detail = f"{step.logged[name]:.6g} instead of {due.logged[name]:.6g}"
                first.setdefault(name, Difference(name, number, relative, detail))
    return [*first.values()]


def _compare_inexact(early: Pairs, pairs: Pairs, tolerance: float, rounding: Series | None) -> Comparison:
    """Compare two jobs that differ even in the steps `early`, which precede the failure."""
    before = _beyond(rounding, _measure(early))
    series = _beyond(rounding, _measure(pairs))
    differs_before = any(found.relative > tolerance for found in before.get(GRADIENTS, ()))
    result = _first_differences({} if differs_before else before, series, lambda name: _limit(name, tolerance))
    if not differs_before:
        result.not_compared.append(
            f"differences below {tolerance:.1%} after a failure, because two equal jobs differ in their last bits: "
            "see torch.use_deterministic_algorithms"
        )
    return replace(result, before_kill=differs_before, is_inexact=True)


def _first_differences(before: Series, series: Series, limit_of: Callable[[str], float]) -> Comparison:
    """Return each quantity's first difference above its limit, except for logged values that have one `before`."""
    result = Comparison()
    for quantity, measured in series.items():
        limit = limit_of(quantity)
        varies = any(found.relative > limit for found in before.get(quantity, ()))
        if varies and quantity not in (GRADIENTS, WEIGHTS):
            result.not_compared.append(f"{quantity} after a failure, because it differs between two equal jobs")
        elif found := next((found for found in measured if found.relative > limit), None):
            result.differences.append(found)
    return result


def _first_state(pairs: Pairs) -> Difference | None:
    """Return the first optimizer setting, buffer, gradient or parameter that has another checksum, or None."""
    for number, due, step in pairs:
        expected = dict(zip(due.labels, due.checksums, strict=True))
        actual = zip(step.labels, step.checksums, strict=True)
        if labels := [label for label, checksum in actual if expected.get(label, checksum) != checksum]:
            others = f", and {len(labels) - 1} more in this step" if len(labels) > 1 else ""
            return Difference(labels[0], number, math.inf, f"differs first{others}")
    return None


def _until(step: int, pairs: Pairs) -> Pairs:
    return [pair for pair in pairs if pair[0] <= step]


def _beyond(rounding: Series | None, series: Series) -> Series:
    """Return `series` with zero in place of each difference that the measured `rounding` explains."""

    def remaining(found: Difference) -> Difference:
        is_explained = rounding and found.relative <= rounding_limit(rounding, found.quantity, found.step)
        return replace(found, relative=0.0) if is_explained else found

    return {quantity: [*map(remaining, measured)] for quantity, measured in series.items()}


def count_difference(one: int, other: int) -> Difference:
    """Return the difference between an expected number of steps and another one."""
    relative = abs(one - other) / max(one, other, 1)
    return Difference(STEP_COUNT, min(one, other) + 1, relative, f"{other} instead of {one}")


def _limit(quantity: str, tolerance: float) -> float:
    return max(tolerance, WEIGHT_TOLERANCE) if quantity == WEIGHTS else tolerance


def _by_position(one: Trace, other: Trace) -> list[tuple[int, Step, Step]]:
    steps = {step.position: step for step in other.steps}
    return [(number, step, steps[step.position]) for number, step in enumerate(one.steps, 1) if step.position in steps]


def in_order(one: Trace, other: Trace) -> list[tuple[int, Step, Step]]:
    """Pair the steps of two runs by their numbers, as far as both have steps."""
    return [(number, *pair) for number, pair in enumerate(zip(one.steps, other.steps, strict=False), 1)]


def _measure(pairs: Pairs) -> Series:
    """Return the differences in gradients, weights and logged values for each pair of steps, grouped by quantity."""
    scales: dict[str, float] = {}  # a value that passes through zero is compared with its usual size
    for _, step, _ in pairs:
        for name, value in step.logged.items():
            scales[name] = max(scales.get(name, ZERO), abs(value) if math.isfinite(value) else 0.0)
    series: Series = {}
    for number, *steps in pairs:
        is_summed = any(step.names == [ALL_PARAMETERS] for step in steps)
        due, other = (step.summed() if is_summed else step for step in steps)
        found = [_gradient_difference(number, due, other), _weight_difference(number, due, other)]
        for name, value in due.logged.items():
            if name in other.logged and not MEASUREMENT.search(name):
                relative = _ratio(_gap(value, other.logged[name]), scales[name])
                found.append(Difference(name, number, relative, f"{other.logged[name]:.6g} instead of {value:.6g}"))
        for difference in found:
            series.setdefault(difference.quantity, []).append(difference)
    return series


def _gradient_difference(number: int, one: Step, other: Step) -> Difference:
    if len(one.gradients) != len(other.gradients):
        return Difference(GRADIENTS, number, math.inf, "another optimizer makes this step")
    least = SMALL_TENSOR * _norm(one.gradients)
    relative, name = max(
        (_ratio(_distance([first], [second]), max(_norm([first]), least)), name)
        for first, second, name in zip(one.gradients, other.gradients, other.names, strict=True)
    )
    return Difference(GRADIENTS, number, relative, f"over {name}" if name == ALL_PARAMETERS else f"most in {name}")


def _weight_difference(number: int, one: Step, other: Step) -> Difference:
    moved = max(_distance(one.weights, one.initial), ZERO * _norm(one.weights))
    parameters = zip(one.weights, other.weights, other.names, strict=False)
    _, name = max((_distance([first], [second]), name) for first, second, name in parameters)
    detail = "of the distance moved" if name == ALL_PARAMETERS else f"of the distance moved, most in {name}"
    return Difference(WEIGHTS, number, _ratio(_distance(one.weights, other.weights), moved), detail)


def _first_noisy_step(noise: Sequence[Difference], varied: Trace | None, tolerance: float) -> float:
    """Return the first step that random numbers may have affected; infinity if they have had no effect."""
    seen = [found.step for found in noise if found.relative > tolerance / NOISE_FACTOR]
    if varied is None or not seen:
        return math.inf
    return min(*seen, varied.facts.get("draws", math.inf)) if "reseeded" in varied.facts else 1


def _first_jump(measured: Iterable[Difference], limit: float) -> Difference | None:
    """Return the first difference above `limit`, or None if there is none or gradients reached it only gradually."""
    largest = 0.0
    for found in measured:
        if found.relative > limit:
            return found if found.quantity != GRADIENTS or found.relative > JUMP * largest else None
        largest = max(largest, found.relative)
    return None


def _above_noise(
    measured: Sequence[Difference], noise: Sequence[Difference], noisy_from: float, limit: float
) -> Difference | None:
    """Return the first difference above `limit` from step `noisy_from` on, unless randomness can explain it.

    `noise` has the differences between two plain Python runs with different random numbers.
    """
    ours = [found for found in measured if found.step >= noisy_from]
    theirs = [found for found in noise if found.step >= noisy_from]
    if not theirs or theirs[0].quantity == WEIGHTS:  # the weights of several steps are not independent samples
        return None
    if _typical(theirs) == 0 or (len(ours) >= NOISE_STEPS and _typical(ours) > NOISE_FACTOR * _typical(theirs)):
        return next((found for found in ours if found.relative > limit), None)
    return None


def _hidden_by_noise(gradient_noise: Sequence[Difference], noisy_from: float) -> str:
    size = _typical([found for found in gradient_noise if found.step >= noisy_from])
    effect = (
        f"These change the gradients by {size:.1%}, so a fault below {NOISE_FACTOR * size:.1%} would go unnoticed. "
    )
    if NOISE_FACTOR * size >= USELESS:
        effect = "These change the gradients so much that the comparison with plain Python was not made. "
    return (
        f"from step {noisy_from} on, because of random numbers, which differ with the shards. {effect if size else ''}"
        "If the script can train without noise, masking and augmentation, check it that way too"
    )


def _typical(measured: Sequence[Difference]) -> float:
    return math.hypot(*(found.relative for found in measured)) / math.sqrt(len(measured))


def _gap(one: float, other: float) -> float:
    """Return the absolute difference of two numbers: 0 if neither is finite, and infinity if only one is."""
    if math.isfinite(one) and math.isfinite(other):
        return abs(one - other)
    return math.inf if math.isfinite(one) or math.isfinite(other) else 0.0


def _distance(one: Sequence[Sketch], other: Sequence[Sketch]) -> float:
    pairs = zip(one, other, strict=False)
    return math.hypot(*(_gap(a, b) for first, second in pairs for a, b in zip(first, second, strict=True)))


def _norm(sketches: Sequence[Sketch]) -> float:
    return math.hypot(*(value for sketch in sketches for value in sketch if math.isfinite(value)))


def _ratio(distance: float, scale: float) -> float:
    return distance / scale if scale else math.inf if distance else 0.0
