"""The merging of the values of a batch's passes into the values of the whole batch."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import replace
from typing import Any

import numpy as np
import torch

from orch_runtime.worker.loops.loop_site import SHAPE, LoopSite, is_shape
from orch_runtime.worker.trials import outcomes, value_merger
from orch_runtime.worker.trials.findings import LoopEvidence
from orch_runtime.worker.trials.merge_rules import LAST, Parts
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.trials.unmerged import Unmerged
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.object_blueprints import Blueprint, build
from orch_runtime.worker.variables.object_changes import Changes, Snapshot
from orch_runtime.worker.variables.variable_table import Path, shown

OUTCOME_BYTES = 16 << 20  # of the values of all shards of a batch
SAME_START = 1e-4  # the relative difference within which the workers' values of a total are equal

NO_RULE = (
    "{name} covers only one shard of the batch, and no sum, mean or concatenation gives its value for the whole batch "
    "(the loop at {where}): compute it after loss.backward() from the outputs and labels, give it to run.log() before "
    "that call for a mean over the shards, or use --shards 1. If it hands a hidden state to the next batch, give it to "
    "run.carry(). If another thread changes it, pass the values through a queue.Queue"
)
DIFFERS = (
    "{name} differs between the workers, so their shards of the batch cannot be added to it (the loop at {where}): "
    "change or reset it on every worker, and put only printing and writing under `if run.is_main:`"
)
UNSENT = (
    "{name} covers only one shard of the batch, because it is not plain data or the batch's values exceed "
    f"{OUTCOME_BYTES >> 20} MiB (the loop at {{where}}): compute what you need from it, such as a count of correct "
    "predictions, before loss.backward()"
)


class Merger:
    """The merging of one step's outcomes in the loop `site`. `refuse` turns a message into the error to raise."""

    def __init__(
        self, site: LoopSite, evidence: LoopEvidence, device: torch.device, refuse: Callable[[str], Exception]
    ) -> None:
        self._site = site
        self._evidence = evidence
        self._device = device
        self._refuse = refuse
        self.created: dict[Path, Blueprint] = {}  # the objects to build before the changes are applied
        self.starts: list[Mapping[str, float]] = []  # of each shard: see :func:`starts_of`

    def merge_parts(self, parts: Sequence[Outcome]) -> Mapping[str, Any]:
        """Apply the merged changes of a batch's `parts` to the script's variables, and return their merged results."""
        rules: value_merger.Rules = self._evidence.part_rules
        if not (self.created or any(part.changes for part in parts)):
            return {values.name: self._merged(rules, values) for values in outcomes.result_parts(parts)}
        start = self._snapshot(parts)
        rules = outcomes.with_declared(self._evidence.part_rules, outcomes.declared_rules(start.table)[0])
        if len(parts) == 1:  # an outcome with a shape needs its stand-in even so
            parts = [self._with_stand_ins(parts[0])]
        whole = outcomes.joined(parts, start, functools.partial(self._merged, rules), results=True)
        self._apply(start, [whole])
        return whole.results

    def merge_sequence(self, parts: Sequence[Outcome]) -> Mapping[str, Any]:
        """Apply the changes of `parts` as if they had run one after the other, and return the last results."""
        parts = [*map(self._with_stand_ins, parts)]
        if self.created or any(part.changes for part in parts):
            start = self._snapshot(parts)
            rules = outcomes.with_declared(self._evidence.sequence_rules, outcomes.declared_rules(start.table)[1])
            merge = functools.partial(value_merger.merged, rules=rules, otherwise=self._otherwise, needs_agreement=True)
            self._apply(start, outcomes.in_sequence(parts, start, merge))
        results = {name: value for part in parts for name, value in part.results.items()}
        unknown = (name for name in results if self._evidence.sequence_rules.get(name) == [] and len(parts) > 1)
        return results | {name: self._stand_in(NO_RULE, name) for name in unknown}

    def _apply(self, start: Snapshot, merged: Sequence[Outcome]) -> None:
        table = start.table
        paths = {shown(path): path for outcome in merged for path in outcome.changes}
        differing = differing_starts([*self.starts, starts_of(paths.values(), start)])
        for path, blueprint in self.created.items():
            table.rebind(path, build(blueprint, lambda reference: None))
            table = self._site.variables.objects.table()
        for outcome in merged:
            object_changes.apply(table, outcome.changes)
        for name in differing & paths.keys():
            if self._evidence.part_rules.get(name) != [LAST] and self._evidence.sequence_rules.get(name) != [LAST]:
                table.rebind(paths[name], self._stand_in(DIFFERS, name))

    def _snapshot(self, parts: Sequence[Outcome]) -> Snapshot:
        objects = self._site.variables.objects
        objects.changing.update(path for part in parts for path in part.changes)
        return Snapshot(objects)

    def _merged(self, rules: value_merger.Rules, parts: Parts) -> Any:
        if not any(map(is_shape, parts.values)):
            return value_merger.merged(parts, rules, self._otherwise)
        shapes: list[Any] = [value[SHAPE] if is_shape(value) else None for value in parts.values]
        if not all(shapes):
            return self._stand_in(UNSENT, parts.name)
        sizes = [shape["sizes"] for shape in shapes]

        def stand_in() -> Unmerged:
            of_sizes = Parts(f"{parts.name}[{SHAPE!r}]['sizes']", sizes, None, parts.counts)
            whole = value_merger.merged(of_sizes, rules, self._otherwise)
            return self._unsent(parts.name, {**shapes[0], "sizes": whole})

        return self._evidence.about_shapes(("merged", parts.name, shapes[0]["dtype"], *map(tuple, sizes)), stand_in)

    def _otherwise(self, parts: Parts) -> Any:
        """Return the value that no verified rule merges."""
        for value in filter(value_merger.is_not_finite, parts.values):
            return value
        if parts.name.endswith(".state") and isinstance(parts.values[0], str | bytes):  # of a random generator
            return parts.values[0]
        is_tested = parts.name in self._evidence.part_rules or parts.name in self._evidence.sequence_rules
        if parts.counts and (self._evidence.is_per_shard or not is_tested):
            return value_merger.merged(parts, {parts.name: value_merger.rule_per_shard(parts)}, self._refused)
        return self._refused(parts)

    def _refused(self, parts: Parts) -> Unmerged:
        return self._stand_in(NO_RULE, parts.name)

    def _with_stand_ins(self, part: Outcome) -> Outcome:
        def replaced(name: str, value: Any) -> Any:
            return self._unsent(name, value[SHAPE]) if is_shape(value) else value

        changes: Changes = {path: (how, replaced(shown(path), value)) for path, (how, value) in part.changes.items()}
        return replace(
            part, results={name: replaced(name, value) for name, value in part.results.items()}, changes=changes
        )

    def _unsent(self, name: str, tensor: Mapping[str, Any] | None) -> Unmerged:
        if (
            tensor is None
            or not isinstance(tensor["sizes"], list)
            or not all(type(size) is int for size in tensor["sizes"])
        ):
            return self._stand_in(UNSENT, name)
        dtype = getattr(torch, tensor["dtype"])
        return self._stand_in(UNSENT, name, shape=tensor["sizes"], dtype=dtype, device=self._device)

    def _stand_in(self, message: str, name: str, **attributes: Any) -> Unmerged:
        refuse = self._refuse
        where = self._site.where  # the script's variable must not keep the site's frame alive
        return Unmerged(lambda: refuse(message.format(name=name, where=where)), **attributes)


def starts_of(paths: Iterable[Path], start: Snapshot) -> dict[str, float]:
    """Return the sum of each number, tensor or array at `paths` in the snapshot `start`, by its name.

    Merging takes all shards to have begun with the same values, but a script may reset a total on one worker only.
    It may do that by clearing a dictionary, so a missing item counts as 0.
    """
    totals = {path: _sum_of(start.before(path)) if _was_there(path, start) else 0.0 for path in paths}
    return {shown(path): total for path, total in totals.items() if total is not None}


def _was_there(path: Path, start: Snapshot) -> bool:
    return not isinstance(path[-1], tuple) or path in start.table.entries


def differing_starts(starts: Iterable[Mapping[str, float]]) -> set[str]:
    """Return the names whose values differ by more than rounding between the results of :func:`starts_of`."""
    first: dict[str, float] = {}
    pairs = ((name, total, first.setdefault(name, total)) for one in starts for name, total in one.items())
    return {name for name, total, other in pairs if abs(total - other) > SAME_START * max(abs(total), abs(other))}


def _sum_of(value: Any) -> float | None:
    if object_changes.is_dense(value) and not value.is_complex():
        return float(value.detach().abs().sum() if value.is_floating_point() else value.sum())
    if isinstance(value, np.ndarray | np.number) and value.dtype.kind in "biuf":
        return float(np.abs(value).sum())
    return float(value) if type(value) is float or (type(value) is int and value.bit_length() < 64) else None


def named_values(outcome: Outcome, start: Snapshot) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name of each value in `outcome` that needs a rule, the value, and what the variable held before."""
    yield from ((name, value, None) for name, value in outcome.results.items())
    for path, (operation, value) in outcome.changes.items():
        if not outcomes.is_derived(start.table, path):
            is_assigned = operation in (object_changes.BIND, object_changes.OVERWRITE)
            yield shown(path), value, start.before(path) if is_assigned else None
