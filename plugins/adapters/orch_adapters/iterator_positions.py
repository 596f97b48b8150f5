"""Marks that show whether one of the script's own iterators has advanced, such as a second stream of data.

An iterator cannot be rewound or copied. So code that reads one must run once in each step, and never in a trial.
"""

import gc
import itertools
import operator
import re
from collections import deque
from collections.abc import Iterator, Mapping
from types import GeneratorType
from typing import Any

from orch_adapters.script_variables import Kind, Path, Table

BUILT_IN = ("builtins", "itertools")
MAX_DEPTH = 6  # of iterators that wrap each other


class _Running(Exception):
    """The signal that an iterator takes part in the present request for a batch."""


def idle_iterators(table: Table) -> dict[Path, object]:
    """Return a mark for each unfinished iterator of `table` that takes no part in the present request for a batch."""
    found = {}
    for path, entry in table.entries.items():
        if entry.kind is Kind.OPAQUE and _is_unfinished(entry.value):
            try:
                found[path] = _mark(entry.value, MAX_DEPTH)
            except _Running:
                continue
    return found


def advanced(table: Table, marks: Mapping[Path, object]) -> list[Path]:
    """Return the paths of `table` whose iterators have advanced since `idle_iterators` has returned `marks`."""
    now = idle_iterators(table)
    return [path for path, mark in marks.items() if now.get(path) != mark]


def count_of(value: object) -> int | None:
    """Return the next number of an `itertools.count` with the step 1, or None for any other value."""
    found = re.fullmatch(r"count\((-?\d+)\)", repr(value)) if type(value) is itertools.count else None
    return None if found is None else int(found[1])


def advance_to(counter: Any, number: int) -> bool:
    """Make `number` the next one of an `itertools.count`. Return False if `counter` is past it, or is no such count."""
    if (present := count_of(counter)) is None or present > number:
        return False
    deque(itertools.islice(counter, number - present), maxlen=0)
    return True


def _is_unfinished(value: Any) -> bool:
    if isinstance(value, GeneratorType):
        return value.gi_frame is not None
    return isinstance(value, Iterator) and not isinstance(value, itertools.repeat)


def _mark(value: Any, depth: int) -> object:
    """Return the counters in an iterator and in those that it wraps."""
    if type(value) is int:
        return value
    if not depth or not isinstance(value, Iterator | tuple):
        return None
    own: object = None
    if isinstance(value, GeneratorType):
        if value.gi_running:
            raise _Running
        own = value.gi_frame and value.gi_frame.f_lasti
    elif isinstance(value, itertools.count):
        own = repr(value)
    is_built_in = type(value).__module__ in BUILT_IN
    inner = gc.get_referents(value) if is_built_in else [*getattr(value, "__dict__", {}).values()]
    return own, is_built_in and operator.length_hint(value), [_mark(one, depth - 1) for one in inner]
