"""Detection of whether one of the script's own iterators, such as a second data stream, has advanced.

An iterator cannot be rewound or copied. So code that reads one must run exactly once in each step, and orch must not
repeat that code to check a result.
"""

import ctypes
import gc
import itertools
import operator
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import GeneratorType
from typing import Any

from orch_runtime.worker.variables.variable_table import Kind, Path, Table

BUILT_IN = ("builtins", "itertools")
HIDES_INDICES = sys.version_info >= (3, 15)  # a loop over a list has no iterator, only an index on the frame's stack
MAX_DEPTH = 6  # of iterators that wrap each other


class _Running(Exception):
    """Raised when the position of a generator cannot be recorded, because the generator is currently executing.

    This happens if the generator wraps the data loader from which the script is requesting a batch.
    """


def idle_iterators(table: Table) -> dict[Path, object]:
    """Record the positions of the script's iterators, so that :func:`advanced` can later tell which were read.

    `table` lists the script's variables. The result maps each iterator's key in `table` to its position. Iterators that
    are exhausted, or are in the middle of producing an item, are left out.
    """
    marks = {}
    for path, entry in table.entries.items():
        if entry.kind is Kind.OPAQUE and _is_unfinished(entry.value):
            with suppress(_Running):
                marks[path] = _mark(entry.value, MAX_DEPTH)
    return marks


def advanced(table: Table, marks: Mapping[Path, object]) -> list[Path]:
    """Return the paths of the script's iterators that have advanced since their positions were saved in `marks`.

    `marks` is an earlier result of `idle_iterators` for `table`.
    """
    now = idle_iterators(table)
    return [path for path, mark in marks.items() if now.get(path) != mark]


def count_of(value: object) -> int | None:
    """Return the next number of an `itertools.count` with the step 1, or None for any other value."""
    match = re.fullmatch(r"count\((-?\d+)\)", repr(value)) if type(value) is itertools.count else None
    return None if match is None else int(match[1])


def advance_to(counter: Any, number: int) -> bool:
    """Advance an `itertools.count` to `number`. Return False if `counter` is already past it or has another type."""
    if (present := count_of(counter)) is None or present > number:
        return False
    deque(itertools.islice(counter, number - present), maxlen=0)
    return True


def _is_unfinished(value: Any) -> bool:
    if isinstance(value, GeneratorType):
        return value.gi_frame is not None
    return isinstance(value, Iterator) and not isinstance(value, itertools.repeat)


def _mark(value: Any, depth: int) -> object:
    """Return a fingerprint of the position of the iterator `value`, for detecting later whether it has advanced.

    The fingerprint includes the iterator's integer fields. Wrapped iterators are included up to `depth` levels deep.
    """
    if type(value) is int:
        return value
    if not depth or not isinstance(value, Iterator | tuple):
        return None
    position: object = None
    if isinstance(value, GeneratorType):
        if value.gi_running:
            raise _Running
        position = value.gi_frame and value.gi_frame.f_lasti, _memory_of(value) if HIDES_INDICES else b""
    elif isinstance(value, itertools.count):
        position = repr(value)
    is_built_in = type(value).__module__ in BUILT_IN
    inner = gc.get_referents(value) if is_built_in else [*getattr(value, "__dict__", {}).values()]
    return position, is_built_in and operator.length_hint(value), [_mark(child, depth - 1) for child in inner]


def _memory_of(generator: object) -> bytes:
    """Return the bytes of a suspended generator, which contain its frame's stack, but not its reference count."""
    return ctypes.string_at(id(generator) + object.__basicsize__, generator.__sizeof__() - object.__basicsize__)
