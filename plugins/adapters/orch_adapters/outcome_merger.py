"""Merging of the shards' results and variable changes into those that a single process would have computed."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from orch_adapters.step_layout import StepLayout
from orch_runtime.api.trials import (
    ADD,
    CONCATENATE,
    LAST,
    MEANS,
    Evidence,
    Outcome,
    Parts,
    declared_rules,
    in_sequence,
    joined,
    merge,
    with_declared,
)
from orch_runtime.api.variables import Snapshot

THE_LOSS = "the loss"
FALLBACK_RULES = (*MEANS, ADD, CONCATENATE)  # for the parts of a value whose rule no trial has found


class OutcomeMerger:
    """The component that combines values computed on shards, such as metrics, into values for the whole batch.

    Each value needs a rule, such as sum or mean. A framework's adapter or torchmetrics may declare the rule. orch can
    also find it by computing a batch both whole and in parts, and checking which rule makes the results agree.

    Attributes:
        unverified: The names of the values in the latest call of :meth:`merge` that may be wrong, for lack of a rule.
    """

    def __init__(self, layout: StepLayout, declared: Mapping[str, list[str]]) -> None:
        self.unverified: list[str] = []
        self._layout = layout
        self._declared = declared

    def merge(
        self, parts: Mapping[int, list[Outcome]], start: Snapshot, evidence: Evidence, *, results: bool
    ) -> list[Outcome]:
        """Merge the shards' losses, results and variable changes, and return the merged values for each micro-batch.

        Args:
            parts: For each micro-batch's index, the values that were computed on its parts.
            start: A snapshot of the script's variables at the start of the step.
            evidence: The test findings that say which rule, such as sum or mean, merges each value.
            results: Whether to merge results such as logged values. If False, they are taken from the first part.
        """
        part_rules, sequence_rules = self._rules(start, evidence)
        self.unverified = [name for outcomes in parts.values() for name in _missing_in_some(outcomes) if results]
        merge_parts = self._merger(part_rules, FALLBACK_RULES)
        whole = [joined(parts[number], start, merge_parts, results=results) for number in sorted(parts)]
        return in_sequence(whole, start, self._merger(sequence_rules, (ADD, LAST)))

    def part_merger(self, start: Snapshot, evidence: Evidence) -> Callable[[Parts], Any]:
        """Return a function that combines a value's versions from the parts of a split micro-batch into one value.

        The function applies the rule that is known for that value, such as sum or mean.
        """
        part_rules, _ = self._rules(start, evidence)
        return self._merger(part_rules, FALLBACK_RULES)

    def _rules(self, start: Snapshot, evidence: Evidence) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
        """Return two dictionaries that map the names of the script's values to merge rules, such as sum or mean.

        The first says how to combine values from the parts of one split micro-batch. The second says how to combine
        values from consecutive micro-batches.
        """
        part_rules, sequence_rules = declared_rules(start.table)
        declared = {**part_rules, **self._declared}
        # Over ranks, metrics combine as they declare and not as in one process.
        part_rules = with_declared(evidence.part_rules, declared) | (declared if self._layout.ranks else {})
        return part_rules, with_declared(evidence.sequence_rules, sequence_rules)

    def _merger(self, known: Mapping[str, Sequence[str]], fallback: Sequence[str]) -> Callable[[Parts], Any]:
        return lambda parts: merge(parts, known, fallback, self.unverified.append)


def _missing_in_some(outcomes: Sequence[Outcome]) -> list[str]:
    """Return the sorted names of the results that some parts of a batch have produced and others have not."""
    names = [{*outcome.results, *([] if outcome.loss is None else [THE_LOSS])} for outcome in outcomes]
    all_names = {name for part_names in names for name in part_names}
    return sorted(all_names - all_names.intersection(*names))
