"""Summaries of a few samples, which show whether two workers' data sets give the same samples for the same indices.

Equal data need not give equal bytes. A sample may hold a host's path, a time stamp or a process id, and other CPUs may
round differently. So a sample is split into *fields*, such as the items of a tuple, and each field is judged by itself:

* Tensors, arrays, images and token lists are data. Their floats and pixels are compared with a tolerance.
* A single value counts only if it varies between samples, because a host's name or a process id does not.
* A small integer is a label or an id, and a very large number is a time stamp or an address.
* Strings and other numbers may only describe a sample. They count if the sample has no array, and if no field that is
  equal on all workers identifies the samples as well as they do. Of a path, only the file's name counts.

A field that changes from one read to the next, such as an unseeded augmentation, never counts.
"""

import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from enum import IntEnum
from itertools import islice, product
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from orch_runtime.worker.data.checksums import DEEPEST, HOST_SPECIFIC_KEYS, few, sample_checksum

PROBED_SAMPLES = 4
MOST_FIELDS = 16  # of a sample
LONGEST_RECORD = 4
MOST_OBJECTS = 256  # that are searched for random generators
LARGEST_LABEL = 2**16
SMALLEST_TIME_STAMP = 1e9
TOLERANCE = 0.01  # relative to an array's norm


class Kind(IntEnum):
    """The kinds of fields, which differ in how surely they belong to the training data."""

    ARRAY = 0
    LABEL = 1
    DESCRIPTION = 2


class Value(NamedTuple):
    """The summary of one field of one sample: a number, and by how much another worker's number may deviate."""

    kind: Kind
    number: float
    tolerance: float = 0.0
    unpadded: float | None = None  # the number without a list's padding, which a collate function may add in place

    def matches(self, other: Value) -> bool:
        pairs = product((self.number, self.unpadded), (other.number, other.unpadded))
        tolerance = max(self.tolerance, other.tolerance)
        return any(abs(left - right) <= tolerance for left, right in pairs if left is not None and right is not None)


class Probe(NamedTuple):
    """The outcome of reading a few samples once."""

    fields: dict[str, list[Value]]  # one value for each sample
    draws: Sequence[float] = ()  # for each sample, a number that shows how many random numbers its read has used
    indices: Sequence[int] = ()  # of the samples, if they are integers


def probe(dataset: Any, indices: Sequence[Any], read: Callable[[Any], Any], times: int) -> list[Probe]:
    """Read the samples at `indices` several `times` with the function `read`, which seeds the global generators.

    The data set's own generators are restored afterwards, so that training gets the samples that it would have got.
    """
    with ExitStack() as stack:
        _restore_generators_on_exit(dataset, stack)
        return [_read_once(indices, read) for _ in range(times)]


def summarize(samples: Iterable[Any]) -> Probe:
    """Return the fields that all `samples` have. There are none if reading a sample raises an exception."""
    try:
        rows = [dict(islice(_fields(sample, "sample"), MOST_FIELDS)) for sample in samples]
    except Exception:  # noqa: BLE001 - training reports a sample that it cannot read, and may not need this one
        return Probe({})
    names = [name for name in rows[0] if all(name in row for row in rows)] if rows else []
    return Probe({name: [row[name] for row in rows] for name in names})


def differing_fields(probes: Sequence[Probe]) -> list[str]:
    """Return the sorted names of the fields that indicate different data. `probes` has one item for each worker."""
    names = sorted(set.intersection(*({*one.fields} for one in probes)))
    columns = {name: [one.fields[name] for one in probes] for name in names}
    differing = [name for name in names if any(differs(name, probes[0], other) for other in probes[1:])]
    kinds = {name: columns[name][0][0].kind for name in names}
    variety = {name: max(len({*values}) for values in columns[name]) for name in names}
    # A sample's own index is equal on all workers, whatever the sample holds.
    own_indices = [name for name in names if [value.number for value in columns[name][0]] == [*probes[0].indices]]
    equal_variety = max((variety[name] for name in {*names} - {*differing, *own_indices}), default=1)

    def counts(name: str) -> bool:
        if kinds[name] is Kind.DESCRIPTION:
            return Kind.ARRAY not in kinds.values() and variety[name] > equal_variety
        return kinds[name] is Kind.ARRAY or variety[name] > 1

    return [name for name in differing if counts(name)]


def is_repeatable(name: str, probes: Sequence[Probe]) -> bool:
    """Return whether the field `name` was the same in all of one worker's `probes` of the same samples.

    No field is repeatable if only some reads have drawn random numbers. The data set then caches a random result, which
    depends on the epoch in which a worker has first read the sample.
    """
    return all(one.draws == probes[0].draws and one.fields.get(name) == probes[0].fields.get(name) for one in probes)


def differs(name: str, left: Probe, right: Probe) -> bool:
    """Return whether the field `name` differs between two workers' probes in at least half of the samples."""
    pairs = [*zip(left.fields[name], right.fields[name], strict=False)]
    return 2 * sum(not one.matches(other) for one, other in pairs) >= len(pairs)


def _read_once(indices: Sequence[Any], read: Callable[[Any], Any]) -> Probe:
    draws = []

    def samples() -> Iterator[Any]:
        for index in indices:
            yield read(index)
            draws.append(_draw())

    fields = summarize(samples()).fields
    return Probe(fields, draws, [int(index) for index in indices if isinstance(index, int | np.integer)])


def _draw() -> float:
    return torch.rand((), device="cpu").item() + np.random.random() + random.random()


def _is_numbers(value: Any) -> bool:
    """Return whether `value` is a list of tokens or features, as opposed to a short record such as [input, label]."""
    is_long = isinstance(value, list) and len(value) > LONGEST_RECORD
    return is_long and {*map(type, few(value))} in ({int}, {float})


def _fields(value: Any, name: str, depth: int = 0) -> Iterator[tuple[str, Value]]:
    """Yield the name and the summary of each field in `value`, which is a sample or the part of one called `name`."""
    if isinstance(value, torch.Tensor):
        if value.layout == torch.strided and not value.is_complex():
            elements = few(value.detach().flatten()).cpu()
            yield from _fields((elements.double() if value.is_floating_point() else elements).numpy(), name)
    elif isinstance(value, str):
        yield name, Value(Kind.DESCRIPTION, sample_checksum(value.rpartition("/")[2], 0))
    elif isinstance(value, bytes):
        yield name, Value(Kind.DESCRIPTION, zlib.crc32(few(value.rpartition(b"/")[2])))
    elif isinstance(value, int | float | np.integer | np.floating):
        is_label = isinstance(value, int | np.integer) and -LARGEST_LABEL < value < LARGEST_LABEL
        yield from _number(value, name, Kind.LABEL if is_label else Kind.DESCRIPTION)
    elif hasattr(type(value), "__array_interface__"):  # an array or an image
        yield from _array(few(np.asarray(value).ravel()), name)
    elif _is_numbers(value):
        yield from _list(value, name)
    elif depth < DEEPEST:
        for suffix, part in _parts(value):
            yield from _fields(part, name + suffix, depth + 1)


def _parts(value: Any) -> list[tuple[str, Any]]:
    """Return the items or attributes of `value`, each with the text that selects it in Python."""
    if isinstance(value, list | tuple):
        return [(f"[{position}]", item) for position, item in enumerate(value[:MOST_FIELDS])]
    if isinstance(value, Mapping):
        keys = [key for key in value if isinstance(key, str | int) and key not in HOST_SPECIFIC_KEYS]
        return [(f"[{key!a}]", value[key]) for key in sorted(keys, key=str)]
    return [(f".{key}", item) for key, item in getattr(value, "__dict__", {}).items()]


def _number(number: Any, name: str, kind: Kind) -> Iterator[tuple[str, Value]]:
    if -SMALLEST_TIME_STAMP < number < SMALLEST_TIME_STAMP:  # which NaN is not
        is_exact = isinstance(number, int | np.integer)
        yield name, Value(kind, float(number), 0.0 if is_exact else TOLERANCE * abs(float(number)))


def _list(numbers: list[Any], name: str) -> Iterator[tuple[str, Value]]:
    """Summarize a list of numbers twice: whole, and without the run of equal items at its end."""
    stop = len(numbers)
    while stop and numbers[stop - 1] == numbers[-1]:
        stop -= 1
    unpadded = dict(_array(np.array(few(numbers[:stop])), name)) if stop else {}
    for _, value in _array(np.array(few(numbers)), name):
        yield name, value._replace(unpadded=unpadded[name].number if unpadded else None)


def _array(elements: np.ndarray[Any, Any], name: str) -> Iterator[tuple[str, Value]]:
    if elements.dtype.kind not in "biuf":
        return
    if len(elements) == 1:
        yield from _number(elements.item(), name, Kind.LABEL)
        return
    numbers = elements.astype(np.float64)
    numbers[~(np.abs(numbers) < SMALLEST_TIME_STAMP)] = 0.0
    if elements.dtype.kind != "f" and elements.dtype != np.uint8:
        yield name, Value(Kind.ARRAY, zlib.crc32(numbers.tobytes()))
        return
    weights = np.random.RandomState(0).standard_normal(len(numbers))  # a projection keeps close arrays close
    yield name, Value(Kind.ARRAY, float((weights * numbers).sum()), TOLERANCE * float(np.sqrt((numbers**2).sum())))


def _restore_generators_on_exit(dataset: Any, stack: ExitStack) -> None:
    """Have `stack` restore the random generators among the attributes of `dataset`, its transforms and so on."""
    found = [dataset]
    for value in islice(found, MOST_OBJECTS):  # a breadth-first search: the list grows meanwhile
        if isinstance(value, torch.Generator):
            stack.callback(value.set_state, value.get_state())
        elif isinstance(value, np.random.RandomState):
            stack.callback(value.set_state, value.get_state(legacy=False))
        elif isinstance(value, np.random.Generator):
            stack.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
        elif isinstance(value, random.Random):
            with suppress(NotImplementedError):  # SystemRandom has no state
                stack.callback(value.setstate, value.getstate())
        elif type(value) in (list, tuple):
            found += value[:MOST_FIELDS]
        elif type(value) is dict:
            found += islice(value.values(), MOST_FIELDS)
        elif not isinstance(value, type | ModuleType):
            with suppress(AttributeError):  # a wrapper's __getattr__ must not run
                found += islice(object.__getattribute__(value, "__dict__").values(), MOST_OBJECTS)
