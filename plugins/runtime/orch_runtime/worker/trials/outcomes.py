"""The outcome (loss, results and side effects) of computing a part of a batch, and the merging of such outcomes."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import replace
from typing import Any, NamedTuple

import msgspec
from torch import Tensor

from orch_runtime.worker.trials.merge_rules import ADD, LAST, MEANS, SAMPLES, Parts
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.object_changes import APPEND, BIND, OVERWRITE, Changes, Snapshot
from orch_runtime.worker.variables.variable_table import Path, Table, shown

_DECLARED = {"dim_zero_sum": ADD, "dim_zero_max": "max", "dim_zero_min": "min"}  # reductions of torchmetrics
_BATCH_VALUE = "_forward_cache"

Merge = Callable[[Parts], Any]


class Piece(NamedTuple):
    """Samples that one forward and backward pass computes: a micro-batch, or a part of one.

    Attributes:
        inputs: The collated samples, on the device.
        micro_batch: The index of the micro-batch within its step.
        counts: The numbers of samples, labels, tokens or other units in `inputs`, by the unit's name.
        scale: The factor by which the loss must be multiplied before the backward pass.
    """

    inputs: Any
    micro_batch: int
    counts: Mapping[str, float]
    scale: float = 1.0


class Outcome(msgspec.Struct, frozen=True):
    """Everything that a forward and backward pass has produced, apart from the gradient.

    Attributes:
        loss: The loss that was differentiated, or None if there was none.
        results: Further values, such as logged metrics, under names that can be shown to the user.
        changes: The changes to the script's objects.
        counts: The numbers of samples, labels, tokens or other units that were computed, by the unit's name.
        parts: If this object was merged from several passes, the outcome of each pass.
    """

    loss: float | None = None
    results: Mapping[str, Any] = {}
    changes: Changes = {}
    counts: Mapping[str, float] = {}
    parts: Sequence[Outcome] = ()

    @property
    def size(self) -> int:
        return int(self.counts.get(SAMPLES, 0))


def result_parts(outcomes: Sequence[Outcome]) -> Iterator[Parts]:
    """Yield one `Parts` object for each named result, such as an accuracy, with its value in each part of a batch.

    `outcomes` holds the results of each part. The caller merges the yielded values into one for the whole batch.
    """
    for name in dict.fromkeys(name for outcome in outcomes for name in outcome.results):
        contributors = [outcome for outcome in outcomes if name in outcome.results]
        yield Parts(
            name,
            [outcome.results[name] for outcome in contributors],
            None,
            [outcome.counts for outcome in contributors],
        )


def changed_parts(outcomes: Sequence[Outcome], start: Snapshot) -> Iterator[tuple[Path, str, Parts]]:
    """Yield each script variable that any part of a batch has changed, so that the changes can be merged.

    Each item has the variable's path, the kind of change (such as assigning or appending), and each part's value. For a
    part that left the variable alone, the old value from the snapshot `start` is used. If the snapshot has no value for
    it, that part is left out.
    """
    for path in dict.fromkeys(path for outcome in outcomes for path in outcome.changes):
        operations = {outcome.changes[path][0] for outcome in outcomes if path in outcome.changes}
        operation = min(operations) if operations != {BIND, OVERWRITE} else OVERWRITE
        if len(operations) > 1 and APPEND in operations:
            operation = BIND
        before = start.before(path) if operation in (BIND, OVERWRITE) else None
        contributors = [
            outcome for outcome in outcomes if path in outcome.changes or operation == APPEND or before is not None
        ]
        values = [value_in(outcome, path, operation, before) for outcome in contributors]
        yield path, operation, Parts(shown(path), values, before, [outcome.counts for outcome in contributors])


def value_in(outcome: Outcome, path: Path, operation: str, before: Any) -> Any:
    """Return the value that a pass has left in the script's variable at `path`.

    `outcome` holds the changes that the pass made, and `before` is the variable's previous value. `operation` is the
    kind of change that the caller is merging. If it is APPEND, only the items appended to the list are returned.
    """
    if path not in outcome.changes:
        return [] if operation == APPEND else object_changes.detached(before)
    recorded_operation, value = outcome.changes[path]
    return [*(before or ()), *value] if recorded_operation == APPEND and operation != APPEND else value


def joined(parts: Sequence[Outcome], start: Snapshot, merge: Merge, *, results: bool) -> Outcome:
    """Merge the losses, results and variable changes of a micro-batch's parts into those of the whole micro-batch.

    The losses are simply added, so the caller must already have multiplied each by its part's weight.
    """
    if len(parts) == 1:
        return parts[0]
    changes: Changes = {}
    for path, operation, values in changed_parts(parts, start):
        changes[path] = operation, None if is_derived(start.table, path) else merge(values)
    for path in [path for path in changes if is_derived(start.table, path)]:
        changes[path] = BIND, _batch_value(start, path[:-1], changes)
    merged = {values.name: merge(values) for values in result_parts(parts)} if results else parts[0].results
    return replace(summed(parts), results=merged, changes=changes)


def summed(parts: Sequence[Outcome]) -> Outcome:
    """Add up the losses and sample counts of a batch's `parts`. All other fields come from the first part."""
    losses = [part.loss for part in parts if part.loss is not None]
    counts = {name: sum(part.counts.get(name, 0) for part in parts) for name in parts[0].counts}
    return replace(parts[0], loss=sum(losses) if losses else None, counts=counts, parts=parts)


def in_sequence(outcomes: Sequence[Outcome], start: Snapshot, merge: Merge) -> list[Outcome]:
    """Adjust the variable changes of micro-batches that ran independently, as if they had run one after the other.

    All micro-batches started from the variable values in the snapshot `start`. So a running total, for example, lacks
    what the earlier micro-batches added. The function `merge` combines each such value with the preceding one.
    """
    latest: dict[Path, Any] = {}
    sequence = []
    for outcome in outcomes:
        changes = dict(outcome.changes)
        for path, (operation, value) in outcome.changes.items():
            if operation in (BIND, OVERWRITE):
                if path in latest:
                    value = merge(Parts(shown(path), [latest[path], value], start.before(path), ()))
                latest[path] = value
                changes[path] = (operation, value)
        sequence.append(replace(outcome, changes=changes))
    return sequence


def count_tokens(inputs: Any) -> dict[str, float]:
    """Count the labels and tokens in a Hugging Face batch, without padding, and return the counts by name.

    The counts come from the batch's "labels" and "attention_mask". Without these keys, the result is empty.
    """
    counts: dict[str, float] = {}
    for key, name, padding in (("labels", "labels", -100), ("attention_mask", "tokens", 0)):
        values = inputs.get(key) if isinstance(inputs, Mapping) else None
        if isinstance(values, Tensor) and values.ndim and not values.is_floating_point():
            counted = values != padding
            counts[name] = float(counted.sum())
            if values.ndim > 1:
                counts[f"shifted {name}"] = float(counted[..., 1:].sum())
    return counts


# ---------------------------------------------------------------- torchmetrics


def declared_rules(table: Table) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Return the reductions, such as sum or max, that the script's torchmetrics objects declare for their states.

    The result is two dictionaries, keyed by the states' names. The first says how to combine values from the parts of
    one split micro-batch. The second says how to combine values from consecutive micro-batches.
    """
    parts: dict[str, list[str]] = {}
    sequences: dict[str, list[str]] = {}
    for path, metric in table.metrics.items():
        rules = {name: _DECLARED.get(getattr(how, "__name__", "")) for name, how in metric._reductions.items()}
        declared = {shown((*path, name)): [rule] for name, rule in rules.items() if rule is not None}
        count = shown((*path, "_update_count"))
        parts |= declared | {count: [*MEANS]}
        sequences |= declared | {count: [ADD], shown((*path, _BATCH_VALUE)): [LAST]}
    return parts, sequences


def is_derived(table: Table, path: Path) -> bool:
    """Return whether the script's value at `path` should be recomputed instead of being merged across shards.

    This applies to the attribute in which a torchmetrics object caches its result for the last batch. That result can
    be recomputed from the metric's merged states if all of them are sums or lists.
    """
    metric = table.metrics.get(path[:-1]) if path[-1] == _BATCH_VALUE else None
    return metric is not None and all(
        isinstance(metric._defaults[name], list) or getattr(how, "__name__", "") == "dim_zero_sum"
        for name, how in metric._reductions.items()
    )


def _batch_value(start: Snapshot, path: Path, merged: Changes) -> Any:
    """Compute the value of the torchmetrics object at `path` for the current batch alone, as its `forward` does.

    The metric's states accumulate over batches. This batch's contribution is the difference between their new values in
    `merged` and their old values in the snapshot `start`.
    """
    metric = start.table.metrics[path]
    attributes = dict(vars(metric))
    try:
        for name, default in metric._defaults.items():
            operation, value = merged.get((*path, name), (None, None))
            if isinstance(default, list):
                vars(metric)[name] = value if operation == APPEND else []
            else:
                before = start.before((*path, name))
                default = default.to(metric.device)
                vars(metric)[name] = default if value is None else default + (value.to(before.device) - before)
        vars(metric).update(_computed=None, _update_count=1)
        return metric.compute()
    finally:
        vars(metric).update(attributes)


def with_declared(found: Mapping[str, list[str]], declared: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Choose the rules, such as sum or mean, by which each value is merged across shards.

    Both arguments map a value's name to rules. `found` comes from tests, and `declared` from an adapter or from
    torchmetrics. The first choice is the declared rules that no test has ruled out. The second choice is the rules
    found by tests. The last resort is all declared rules.
    """
    return dict(found) | {
        name: [rule for rule in rules if rule in found.get(name, rules)] or found[name] or rules
        for name, rules in declared.items()
    }
