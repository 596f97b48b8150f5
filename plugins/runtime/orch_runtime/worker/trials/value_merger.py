"""The merging of the values of a script's own loop. A value that no rule merges gets a stand-in instead of a guess."""

import functools
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor

from orch_runtime.worker.trials.merge_rules import (
    ADD,
    CONCATENATE,
    MEAN,
    SAMPLES,
    SUM,
    Parts,
    agree,
    keys_of,
    results_of,
)
from orch_runtime.worker.variables.object_changes import is_equal

Rules = Mapping[str, Sequence[str]]  # by the name of a value: the rules that have passed all trials

PROPORTIONAL = 1e-4  # the relative error within which a value counts as a multiple of the loss
_ONES: Mapping[str, float] = defaultdict(lambda: 1.0)  # the counts of a part that is merged with itself


def merged(parts: Parts, rules: Rules, otherwise: Callable[[Parts], Any], *, needs_agreement: bool = False) -> Any:
    """Return the value of the whole batch, with the result of `otherwise` for each item that no rule merges.

    The first rule that fits is used. With `needs_agreement`, the other rules must give the same result.
    """
    if len(parts.values) == 1:
        return parts.values[0]
    if not rules.get(parts.name) and (keys := parts.keys()) is not None:
        items = {key: merged(parts.item(key), rules, otherwise, needs_agreement=needs_agreement) for key in keys}
        return items if isinstance(parts.values[0], dict) else type(parts.values[0])(items.values())
    results = results_of(rules.get(parts.name, ()), parts)
    if needs_agreement:
        found = [*results]
        return found[0] if found and agree(found) else otherwise(parts)
    for result in results:
        return result
    return otherwise(parts)


def is_settled(name: str, value: Any, before: Any, rules: Rules) -> bool:
    """Return whether the trials so far show how to merge a shard's `value`, or that no rule does.

    They may not have seen the value. Or they have seen only zeros, whose sum is also their mean and their maximum. The
    test merges the value with itself, which gives these rules different results unless it is such a zero.
    """
    if (known := rules.get(name)) is not None:
        parts = Parts(name, [value, value], before, [_ONES, _ONES])
        return has_one_meaning(known, is_total=before is not None) or agree([*results_of(known, parts)])
    if (keys := keys_of(value)) is None:
        return False
    earlier = keys_of(before) or ()
    return all(
        is_settled(f"{name}[{key!r}]", value[key], before[key] if key in earlier else None, rules) for key in keys
    )


def has_one_meaning(rules: Sequence[str] | None, *, is_total: bool = False) -> bool:
    """Return whether the `rules` that remain for a value give one result for equal parts. None means no trial.

    `is_total` says that the variable has an earlier value, without which its changes add up to the sum of its parts.
    """
    return rules is not None and len(_kinds(tuple(rules), is_total)) < 2


@functools.cache
def _kinds(rules: tuple[str, ...], is_total: bool) -> set[str]:
    return {SUM if rule == ADD and not is_total else _kind(rule) for rule in rules}


def _kind(rule: str) -> str:
    """Return the same name for all rules that give the same result for equal parts."""
    return rule if rule in (ADD, SUM) or rule.startswith(CONCATENATE) else MEAN


def rule_like_loss(parts: Parts, losses: Sequence[float | None]) -> list[str]:
    """Return the rule for a number that is a multiple of each part's loss, or of its loss times its samples.

    This serves a loss per shard, for which no rule reproduces the value of the whole batch. The result is empty if the
    number is neither.
    """
    with suppress(ArithmeticError, RuntimeError, TypeError, ValueError):
        changes = [float(value) - float(parts.before or 0.0) for value in parts.values]
        ratios = [change / float(loss or 0.0) for change, loss in zip(changes, losses, strict=True)]
        per_sample = [ratio / counts[SAMPLES] for ratio, counts in zip(ratios, parts.counts, strict=True)]
        for rule, factors in ((MEAN + SAMPLES, ratios), (ADD, per_sample)):
            if all(math.isclose(factor, factors[0], rel_tol=PROPORTIONAL) for factor in factors):
                return [rule]
    return []


def rule_per_shard(parts: Parts) -> list[str]:
    """Return the rule for a value that belongs to a loss per shard, and that no trial could verify.

    Tensors with one row per sample are concatenated, and real numbers averaged as the loss is. Other values must be
    equal in all shards.
    """
    pairs = zip(parts.values, parts.counts, strict=True)
    if all(isinstance(value, Tensor) and value.shape[:1] == (counts[SAMPLES],) for value, counts in pairs):
        return [CONCATENATE]
    is_constant = all(is_equal(value, parts.values[0]) for value in parts.values)
    is_result = parts.before is None and all(isinstance(value, float) for value in parts.values)
    return [MEAN + SAMPLES] if is_constant or is_result else []


def is_not_finite(value: Any) -> bool:
    """Return whether `value` is a number that is NaN or infinite, as the batch's value then is under any rule."""
    is_number = isinstance(value, float) or (isinstance(value, Tensor) and value.numel() == 1)
    return is_number and not math.isfinite(value)
