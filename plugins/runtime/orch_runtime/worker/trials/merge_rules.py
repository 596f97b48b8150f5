"""Rules, such as sum or weighted mean, that merge the values computed on parts of a batch into a whole-batch value.

They apply to everything that a pass produces besides its gradient, such as a changed variable, a logged number or an
output of `training_step`. The right rule for each value is found by experiment. :mod:`.trial` computes a
batch both whole and in parts, and keeps the rules that reproduce the whole batch's value.
"""

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from orch_runtime.worker.variables.object_changes import is_equal

SAMPLES = "samples"
#: The units over which a loss may be averaged. Without padding all are equivalent, and the first one is used.
COUNTS = ("items", "shifted labels", "labels", SAMPLES, "tokens", "shifted tokens")
MEAN = "mean over "  # a count's name follows
MEANS = tuple(MEAN + count for count in COUNTS)

ADD = "add changes"
SUM = "sum"
LAST = "last"
CONCATENATE = "concatenate"
CONCATENATE_COLUMNS = "concatenate along dimension 1"  # as for the outputs and states of an RNN
PART_RULES = (*MEANS, ADD, SUM, CONCATENATE, "max", "min")  # for the parts of one micro-batch
SEQUENCE_RULES = (ADD, LAST, "max", "min")  # for micro-batches that a single process computes one after the other

_NUMBERS = (int, float, np.number, np.bool_, np.ndarray, Tensor)
_MISMATCH = (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError)


class Parts(msgspec.Struct, frozen=True):
    """The values that the parts of a batch have produced for one variable or logged quantity.

    `before` is the variable's value before the batch, or None. `counts` has a mapping for each part, which gives its
    number of samples, labels or tokens.
    """

    name: str
    values: Sequence[Any]
    before: Any
    counts: Sequence[Mapping[str, float]]

    def keys(self) -> Sequence[Any] | None:
        """Return the keys or indices of the collections in `values`, provided that all have the same ones.

        Return None if their keys differ, or if any value is not a collection.
        """
        key_lists = [keys_of(value) for value in self.values]
        return key_lists[0] if all(keys == key_lists[0] for keys in key_lists) else None

    def item(self, key: Any) -> Parts:
        before = self.before[key] if key in (keys_of(self.before) or ()) else None
        return Parts(f"{self.name}[{key!r}]", [value[key] for value in self.values], before, self.counts)


def matching(
    parts: Parts, whole: Any, rules: Sequence[str], tolerance: float, noise: Mapping[str, float]
) -> Iterator[tuple[str, list[str]]]:
    """Find out which `rules`, such as sum or mean, merge the values of a batch's `parts` into the value `whole`.

    Yield the value's name together with the rules that fit. For a collection, yield such a pair for each item.

    `tolerance` is the relative error allowed for floats. `noise` maps names to allowed absolute errors. These apply to
    integers too, because rounding can flip a prediction and so change a count of correct predictions.
    """
    if (keys := parts.keys()) is not None and keys == keys_of(whole):
        for key in keys or ():
            yield from matching(parts.item(key), whole[key], rules, tolerance, noise)
        return
    allowed = tolerance * max(_distance(value, parts.before) for value in (whole, *parts.values))
    yield (
        parts.name,
        [rule for rule in rules if _reproduces_whole(rule, parts, whole, allowed, noise.get(parts.name, 0.0))],
    )


def _reproduces_whole(rule: str, parts: Parts, whole: Any, allowed: float, noise: float) -> bool:
    try:
        merged = _combine(rule, parts)
        return is_close(merged, whole, allowed) or (noise > 0 and _gap(merged, whole) <= noise)
    except _MISMATCH:
        return False


def gaps(name: str, value: Any, other: Any) -> Iterator[tuple[str, float]]:
    """Yield `name` together with the largest absolute difference between `value` and `other`.

    If both are collections with the same keys, also yield such a pair for each item, under a name like "name[0]".
    """
    yield name, _gap(value, other)
    if (keys := keys_of(value)) and keys == keys_of(other):
        for key in keys:
            yield from gaps(f"{name}[{key!r}]", value[key], other[key])


def _gap(value: Any, other: Any) -> float:
    if (keys := keys_of(value)) is not None and keys == keys_of(other):
        return max((_gap(value[key], other[key]) for key in keys), default=0.0)
    with suppress(*_MISMATCH):
        if is_equal(value, other):
            return 0.0
        if isinstance(value, _NUMBERS) and isinstance(other, _NUMBERS) and _shape(value) == _shape(other):
            return float((_as_tensor(value) - _as_tensor(other)).abs().max().nan_to_num(math.inf, math.inf))
    return math.inf


def merge(
    parts: Parts, known: Mapping[str, Sequence[str]], fallback: Sequence[str], doubt: Callable[[str], None]
) -> Any:
    """Merge the values that the parts of a batch have produced into the value for the whole batch.

    Args:
        known: For each value's name, the rules (such as sum or mean) that have given the right result in tests.
        fallback: The rules to try if none is known.
        doubt: A function that is called with the value's name if no rule is known, or if the known rules disagree. For
            example, both sum and mean pass the tests as long as a value is zero.
    """
    if len(parts.values) == 1:
        return parts.values[0]
    if not known.get(parts.name) and (keys := parts.keys()) is not None:
        items = {key: merge(parts.item(key), known, fallback, doubt) for key in keys}
        return items if isinstance(parts.values[0], dict) else type(parts.values[0])(items.values())
    candidates = [*results_of(known.get(parts.name, ()), parts)]
    if not candidates or not agree(candidates):
        doubt(parts.name)
    return candidates[0] if candidates else next(results_of(fallback, parts), parts.values[0])


def agree(results: Sequence[Any]) -> bool:
    """Return whether the `results` of several rules for one value are the same, apart from rounding."""
    return all(is_close(result, results[0], 1e-3 * magnitude(results[0])) for result in results[1:])


def results_of(rules: Sequence[str], parts: Parts) -> Iterator[Any]:
    """Yield the result of merging the values of a batch's `parts` with each of `rules`, such as sum or mean.

    Rules that cannot be applied to these values are skipped. `rules` may contain several means, weighted for example by
    samples or by tokens. Only the first applicable mean is yielded.
    """
    has_mean = False
    for rule in rules:
        if not (has_mean and rule.startswith(MEAN)):
            try:
                result = _combine(rule, parts)
            except _MISMATCH:
                continue
            yield result
            has_mean |= rule.startswith(MEAN)


def _combine(rule: str, parts: Parts) -> Any:
    """Merge the values computed on the parts of a batch into one value for the whole batch.

    `rule` names the method, such as a sum, a weighted mean or a concatenation. If it does not fit the values, an error
    such as TypeError is raised. `_MISMATCH` lists the possible error types.
    """
    values = parts.values
    first = parts.values[0]
    if rule == LAST:
        return values[-1]
    if rule == CONCATENATE:
        if isinstance(first, list | tuple):
            return type(first)(item for value in values for item in value)
        return torch.cat([*values]) if isinstance(first, Tensor) else np.concatenate(values)
    if rule == CONCATENATE_COLUMNS:
        return torch.cat([*values], dim=1)
    if rule == ADD and isinstance(first, set):
        return first.union(*values)
    if rule.startswith(MEAN):
        return _mean(values, [counts[rule.removeprefix(MEAN)] for counts in parts.counts])
    if not all(isinstance(value, _NUMBERS) and _shape(value) == _shape(first) for value in values):
        raise TypeError(rule)
    if rule in ("max", "min"):
        library = torch if isinstance(first, Tensor) else np if isinstance(first, np.ndarray) else None
        pick = {"max": max, "min": min}[rule] if library is None else getattr(library, f"{rule}imum")
        return functools.reduce(pick, values)
    before = parts.before if rule == ADD and parts.before is not None else 0
    before = before.detach().to(first.device) if isinstance(before, Tensor) and isinstance(first, Tensor) else before
    return functools.reduce(lambda total, value: total + (value - before), values)


def _mean(values: Sequence[Any], weights: Sequence[float]) -> Any:
    counted = [*compress(values, weights)] or [values[0]]
    first = counted[0]
    are_floats = {*map(type, counted)} == {float}  # as the loss of every step is
    is_constant = len({*counted}) == 1 if are_floats else all(is_equal(value, first) for value in counted)
    if is_constant:
        return first
    if not (are_floats or all(_is_real(value) and _shape(value) == _shape(first) for value in counted)):
        raise TypeError("only real numbers of one shape have a mean")
    total = sum(weights)
    return sum([value * (weight / total) for value, weight in zip(values, weights, strict=True) if weight])


def is_close(value: Any, other: Any, allowed: float) -> bool:
    """Return whether two plain values are equal, with floats compared within `allowed` plus rounding error."""
    if (keys := keys_of(value)) is not None:
        return keys == keys_of(other) and all(is_close(value[key], other[key], allowed) for key in keys)
    if not (_is_real(value) and _is_real(other)):
        return is_equal(value, other)
    ours = _as_tensor(value)
    theirs = _as_tensor(other)
    rounding = 4 * torch.finfo(other.dtype).eps if isinstance(other, Tensor) else 1e-7
    return ours.shape == theirs.shape and torch.allclose(ours, theirs, rounding, allowed, equal_nan=True)


def magnitude(value: Any) -> float:
    """Return the largest finite absolute value among the floats in a number, tensor or nested collection."""
    return _distance(value, None)


def _distance(value: Any, before: Any) -> float:
    if (keys := keys_of(value)) is not None:
        return max((_distance(value[key], None) for key in keys), default=0.0)
    if not _is_real(value) or not math.prod(_shape(value)):
        return 0.0
    tensor = _as_tensor(value).nan_to_num(0.0, 0.0, 0.0)
    size = float(tensor.abs().max())
    if isinstance(before, _NUMBERS) and _shape(before) == _shape(value):  # a total grows, its changes do not
        return min(size, float((tensor - _as_tensor(before)).nan_to_num(0.0, size, size).abs().max())) or size
    return size


def keys_of(value: Any) -> list[Any] | None:
    """Return the keys of a plain dictionary, the indices of a plain list or tuple, and otherwise None."""
    if type(value) is dict:
        return [*value]
    return [*range(len(value))] if type(value) in (list, tuple) else None


def _shape(number: Any) -> tuple[int, ...]:
    return getattr(number, "shape", ())  # `np.shape` would first make an array


def _is_real(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.is_floating_point()
    return isinstance(value, float | np.floating) or (isinstance(value, np.ndarray) and value.dtype.kind == "f")


def _as_tensor(value: Any) -> Tensor:
    return value.detach().cpu().double() if isinstance(value, Tensor) else torch.tensor(np.array(value, np.float64))
