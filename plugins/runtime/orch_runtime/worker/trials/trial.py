"""The trial, a test that computes a batch both whole and in parts to find out whether workers may split it.

A trial runs between a step's passes and its optimizer update. It compares gradients as well as losses. Early in
training all samples have nearly the same loss, so losses alone would not reveal wrongly weighted parts.
:mod:`.trial_passes` runs the trial's passes, and :mod:`.shared_trial` distributes them among the workers.

Rounding alone can change a deep model's 16-bit gradient by 10%. So when the trial finds a difference, it measures the
rounding noise by repeating its passes (:mod:`.trial_noise`). A difference that the noise cannot explain rules the split
out at once. Waiting for a second batch to confirm it would be unsafe: the cause may be a rare class label that the
second batch lacks.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from orch_runtime.worker.trials import merge_rules, outcomes
from orch_runtime.worker.trials.constant_randomness import EXACT
from orch_runtime.worker.trials.evidence import FIRST_TRIALS, LOSS_OBSTACLE, Evidence
from orch_runtime.worker.trials.merge_rules import LAST, PART_RULES, SAMPLES, SEQUENCE_RULES, SUM, Parts
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.trials.trial_noise import TrialNoise
from orch_runtime.worker.trials.trial_passes import Selection, TrialRun
from orch_runtime.worker.variables.object_changes import BIND, OVERWRITE, SENT_BYTES, UNSENDABLE, Snapshot, can_send
from orch_runtime.worker.variables.variable_table import shown

NOISE_OBSTACLE = "rounding or random numbers change the gradient so much that a wrong division could go unnoticed"
NOISE_ROUNDS = 4  # repetitions of each run. A round shows a prediction that rounding decides in 3 of 4 cases
WIDEST = 10  # noise widens the tolerance of gradients and losses by at most this factor

Compute = Callable[[Selection, int | None], TrialRun]  # also takes a seed for other rounding, or None
Comparison = tuple[Parts, Any, Sequence[str]]  # the parts' values, the value of the whole, and the rules to try
Compare = Callable[[Sequence[Outcome]], Iterator[Comparison]]


class Trial:
    """An experiment that compares samples computed whole and in parts, to find out how a batch may be divided.

    Args:
        start: A snapshot of the script's variables from before the step's passes.
        buffer_names: The names of the buffers of the models that are being trained.
        sizes: The sizes of the step's first one or two micro-batches.
        smallest_part: The fewest samples that a shard would get if the step were divided evenly.
        needs_all_values: Whether to forbid splitting if a pass produces a value that cannot be sent to other workers.
        needs_rules: Whether to forbid splitting if a pass produces a value that no rule merges.
        halves: Whether to compare two equal parts instead of unequal ones.

    Attributes:
        part_rules: The rules to try for the values of a micro-batch's parts.
        whole: The sample ranges of the unsplit micro-batches. Their results are the reference for the comparison.
        unrepeatable: The names of values that differ between identical passes, perhaps due to nondeterministic kernels.
            No rule for merging them could be verified, so they are taken from one part of the batch.
    """

    def __init__(
        self,
        start: Snapshot,
        buffer_names: Sequence[str],
        sizes: Sequence[int],
        *,
        smallest_part: int,
        needs_all_values: bool,
        needs_rules: bool = True,
        halves: bool = False,
    ) -> None:
        self.part_rules: Sequence[str] = PART_RULES
        self._needs_rules = needs_rules
        self._start = start
        self._buffer_names = buffer_names
        self._needs_all_values = needs_all_values
        self.whole: Selection = tuple(enumerate(map(range, sizes)))
        self._singles: list[Selection] = [(piece,) for piece in self.whole] if sizes[1:] else []
        size = sizes[0]  # its parts have unequal sizes where possible, so that a wrong weighting shows
        edge = size // 2 if halves else min(max(1, min(smallest_part, 2), size // 3), size // 2)
        self._parts: list[Selection] = [((0, range(edge)),), ((0, range(edge, size)),)] if edge else []
        self._shares = [edge / size, (size - edge) / size]
        self._tolerance = EXACT
        self._compute: Compute
        self._runs: dict[tuple[Selection, bool], TrialRun] = {}  # True: the second, equal run
        self._noise = TrialNoise()
        self.unrepeatable: set[str] = set()
        self._is_in_doubt = False  # the last comparison has found a difference that may be noise

    @property
    def selections(self) -> list[Selection]:
        """The sets of samples that must be computed to compare the whole batch with its parts.

        They are ordered so that two workers who share the list get about the same amount of work.
        """
        if self._singles:
            return [self._singles[0], self.whole, self._singles[1], *self._parts]
        return [*self._parts[:1], self.whole, *self._parts[1:]]

    def run(self, evidence: Evidence, compute: Compute) -> Evidence:
        """Compare the results of a whole batch with those of its parts, using `compute` to run each pass.

        Return a copy of `evidence` with the findings added.
        """
        self._compute = compute
        self._tolerance = EXACT
        self._runs = {}
        self._noise = TrialNoise()
        updated = self._compare(evidence)
        computed = [selection for selection, is_second in self._runs if not is_second]
        for seed, selection in enumerate(computed * NOISE_ROUNDS):
            if not self._is_in_doubt:
                break
            try:
                self._noise.add(self._run(selection), compute(selection, seed))
            except RuntimeError:  # such as a lack of memory: the difference stands
                break
            updated = self._compare(evidence)
        return updated

    def _compare(self, evidence: Evidence) -> Evidence:
        self._is_in_doubt = False
        self.unrepeatable = set()
        updated = replace(evidence, attempts=evidence.attempts + 1, is_due=False)
        reference = self._run(self.whole)
        is_finite = bool(reference.gradient.isfinite().all())
        if is_finite and reference.gradient.any():
            updated.trials += 1
        elif is_finite or not math.isfinite(reference.loss):
            return updated
        else:
            # Only the backward pass has overflowed. The first such trials still compare the forward pass's values,
            # which a job with per-worker batches has to merge from its first step on.
            updated.overflows += 1
            if updated.trials + updated.overflows > FIRST_TRIALS:
                return updated
        singles = [*map(self._run, self._singles)] or [reference]
        if self._singles and updated.whole:
            updated.whole = self._counts(updated, updated.whole, reference, singles, [1.0] * len(singles))
            compare = _in_sequence(self._start, singles)
            updated.sequence_rules, fits = self._rules(updated, updated.sequence_rules, compare, reference, self.whole)
            updated.whole = updated.whole if fits else []
        if self._parts:
            self._try_parts(updated, reference, singles)
        elif updated.trials <= FIRST_TRIALS:
            updated.split = []
        return updated

    def _try_parts(self, found: Evidence, reference: TrialRun, singles: Sequence[TrialRun]) -> None:
        """Test whether computing a micro-batch in two parts gives the same results as computing it whole.

        Gradient weightings and merge rules that fail the test are removed from `found`.
        """
        try:
            parts = [*map(self._run, self._parts)]
        except torch.OutOfMemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - plain Python never computes these parts, so they may fail
            found.obstacle = found.obstacle or f"a part of a batch raises {error!r}"
            found.split = []
            return
        if found.split:
            shares = [*self._shares, *[1.0] * len(singles[1:])]
            found.split = self._counts(found, found.split, reference, [*parts, *singles[1:]], shares)
        compare = _in_parts(self._start, parts, self.part_rules)
        found.part_rules, fits = self._rules(found, found.part_rules, compare, singles[0], self.whole[:1])
        found.split = found.split if fits else []

    def _run(self, selection: Selection, *, is_second: bool = False) -> TrialRun:
        if (run := self._runs.get((selection, is_second))) is None:
            run = self._runs[selection, is_second] = self._compute(selection, None)
        self._tolerance = max(self._tolerance, run.tolerance)
        return run

    def _counts(
        self,
        found: Evidence,
        candidates: Sequence[str],
        whole: TrialRun,
        parts: Sequence[TrialRun],
        shares: Sequence[float],
    ) -> list[str]:
        """Return the ways to weight a batch's parts, such as by tokens, that give the whole batch's gradient and loss.

        `candidates` names the quantities to try as weights. `shares` has the weights for the candidate "samples": the
        fraction of its micro-batch that each part holds. If no candidate fits, the reason is stored in
        `found.obstacle`.
        """
        tolerance = self._tolerance
        for number, name in enumerate(self._buffer_names):
            if not all(_is_near(part.buffers[number], whole.buffers[number], tolerance) for part in parts):
                found.obstacle = found.obstacle or f"buffer {name} depends on the whole batch, as in BatchNorm"
                return []
        if not whole.gradient.isfinite().all():
            return [*candidates]
        errors = {}
        fits = False
        obstacle = LOSS_OBSTACLE
        for count in candidates:
            if (weights := shares if count == SAMPLES else _weights(count, parts)) is not None:
                weighted = [(weight, part) for weight, part in zip(weights, parts, strict=True) if weight]
                measured, noise = self._noise.errors(whole, weighted)
                gradient_fits, weighting_fits, loss_fits = measured <= noise.clamp(tolerance, WIDEST * tolerance)
                if weighting_fits and loss_fits:  # the rest of the gradient's error is the same for all candidates
                    errors[count] = float(measured[0])
                    fits = fits or bool(gradient_fits)
                if (measured <= noise.clamp(min=tolerance)).all():
                    obstacle = NOISE_OBSTACLE
        fitting = [count for count, error in errors.items() if fits and error <= 3 * min(errors.values()) + 1e-6]
        self._is_in_doubt |= not fitting or (found.trials > 1 and candidates[0] not in errors)
        if not fitting:
            found.obstacle = found.obstacle or obstacle
        return fitting

    def _rules(
        self,
        found: Evidence,
        known: dict[str, list[str]],
        compare: Compare,
        whole: TrialRun,
        selection: Selection,
    ) -> tuple[dict[str, list[str]], bool]:
        """Find the rules, such as sum or mean, that merge each value of a batch's parts into that of the whole batch.

        `known` maps each value's name to the rules that have passed earlier tests. Rules that fail now are dropped.
        `whole` is the result of computing the unsplit batch, and `selection` identifies that batch's samples.

        Returns:
            The remaining rules for each name, and whether every value can be merged. If one cannot, the reason is
            stored in `found.obstacle`.
        """
        rules = dict(known)
        tolerance = self._tolerance
        for parts, value, candidates in compare(whole.outcomes):
            for name, fitting in merge_rules.matching(parts, value, candidates, tolerance, self._noise.values):
                if len(parts.values) > 1 or not fitting:
                    rules[name] = [rule for rule in rules.get(name, fitting) if rule in fitting]
        if not all(rules.values()):  # a value that differs between equal runs, such as a time, may come from any part
            second = self._run(selection, is_second=True)
            for parts, value, _ in _in_sequence(self._start, [second])(whole.outcomes):
                for name, same in merge_rules.matching(parts, value, [LAST], tolerance, {}):
                    if not same and second.loss == whole.loss:
                        rules[name] = [LAST]
                    elif not same and not rules.get(name):  # the kernels vary, and may be the cause
                        self._is_in_doubt |= known.get(name) != [LAST]
                        self.unrepeatable.add(name)
                        rules[name] = [LAST]
        self._is_in_doubt |= any(_has_lost_rule(known.get(name), remaining) for name, remaining in rules.items())
        if not self._needs_rules:
            return rules, True
        obstacles = [
            f"{name} cannot be made out of parts of a batch" for name, remaining in rules.items() if not remaining
        ]
        if self._needs_all_values:
            last = whole.outcomes[-1]
            names = [shown(path) for path, (operation, _) in last.changes.items() if operation == UNSENDABLE]
            names += [name for name, value in last.results.items() if not can_send(value, SENT_BYTES)]
            obstacles += [f"{name} is too large or of a type that cannot be sent to other workers" for name in names]
        found.obstacle = found.obstacle or next(iter(obstacles), "")
        return rules, not obstacles


def _in_parts(start: Snapshot, runs: Sequence[TrialRun], rules: Sequence[str]) -> Compare:
    """Return a function that lines up the results of a whole micro-batch with the results of its parts.

    `runs` holds the results of the parts. The returned function takes the results of the whole. For each value, it
    yields what the parts computed, what the whole computed, and the merge rules to try, such as sum or mean.
    """
    parts = [run.outcomes[0] for run in runs]

    def compare(reference: Sequence[Outcome]) -> Iterator[Comparison]:
        (whole,) = reference
        for values in outcomes.result_parts(parts):
            yield values, whole.results.get(values.name), rules
        for path, operation, values in outcomes.changed_parts(parts, start):
            if not outcomes.is_derived(start.table, path):
                yield values, outcomes.value_in(whole, path, operation, start.before(path)), rules
        yield from _missing(whole, parts)

    return compare


def _in_sequence(start: Snapshot, runs: Sequence[TrialRun]) -> Compare:
    """Return a function that helps to check whether micro-batches can be computed independently of each other.

    `runs` holds the results of computing each micro-batch on its own. The returned function takes the results of
    computing them one after the other. It yields both versions of each value, and the merge rules to try, such as sum.
    """
    singles = [run.outcomes[-1] for run in runs]

    def compare(reference: Sequence[Outcome]) -> Iterator[Comparison]:
        last = reference[-1]
        for values in outcomes.result_parts(singles[-1:]):
            yield values, last.results.get(values.name), [LAST]
        for path, (operation, value) in singles[-1].changes.items():
            before = start.before(path)
            single_values = [value]
            changer = last
            if operation in (BIND, OVERWRITE):
                single_values = [outcome.changes[path][1] for outcome in singles if path in outcome.changes]
                changer = next((outcome for outcome in reversed(reference) if path in outcome.changes), last)
            whole = outcomes.value_in(changer, path, operation, before)
            yield Parts(shown(path), single_values, before, ()), whole, SEQUENCE_RULES
        yield from _missing(last, singles[-1:])

    return compare


def _missing(whole: Outcome, parts: Sequence[Outcome]) -> Iterator[Comparison]:
    """Yield an entry for each value that appears when a batch is computed whole, but not when it is computed in parts.

    Each entry has an empty list of merge rules, so the caller concludes that the parts cannot reproduce the value.
    """
    names = [name for name in whole.results if not any(name in part.results for part in parts)]
    names += [shown(path) for path in whole.changes if not any(path in part.changes for part in parts)]
    return ((Parts(name, [None], None, ()), None, ()) for name in names)


def _has_lost_rule(known: Sequence[str] | None, remaining: Sequence[str]) -> bool:
    """Return whether the latest test has ruled out the rule, such as sum, that merges a value across shards.

    `known` lists the rules that were valid before the test, and the first of them was in use. `remaining` lists those
    that are still valid. For a value that is tested for the first time, `known` is None. The result is then True if no
    rule remains.
    """
    return not remaining if known is None else bool(known) and known[0] not in remaining


def _weights(count: str, parts: Sequence[TrialRun]) -> list[float] | None:
    """Return each batch part's share of the quantity `count`, such as "tokens", as the weight of its gradient.

    Return None if that quantity was not counted. The parts of a summed loss, for which `count` is `SUM`, count fully.
    """
    if count == SUM:
        return [1.0] * len(parts)
    counts = [part.outcomes[0].counts.get(count) for part in parts]
    total = sum(filter(None, counts))
    return None if None in counts or not total else [(part_count or 0.0) / total for part_count in counts]


def _is_near(value: Tensor, other: Tensor, tolerance: float) -> bool:
    return merge_rules.is_close(value, other, tolerance * 0.01 * merge_rules.magnitude(other))
