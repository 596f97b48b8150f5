"""Reading and changing the variables of running functions, and the counter of an `enumerate` around a data loader.

Variables are changed through the interface that Python offers to debuggers. `enumerate` has no such interface, so its
counter is overwritten directly in memory. As a precaution, the address is first checked to hold the current count.

This module finds objects with `gc.get_referrers`, and never with `gc.get_objects`. The latter would also return tuples
that another thread is still building. An extra reference to such a tuple causes a SystemError in that thread.
"""

import ctypes
import dis
import functools
import gc
import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping
from inspect import CO_GENERATOR, CO_OPTIMIZED, CO_VARARGS, CO_VARKEYWORDS
from types import CodeType, FrameType
from typing import Any

from orch_core.contracts.errors import ConfigurationError

_WITHOUT_FRAMES = {
    kind
    for kind in (enumerate, filter, map, zip, *vars(itertools).values())
    if isinstance(kind, type) and kind is not itertools.repeat
}
_PROXY = type((lambda: sys._getframe().f_locals)())  # of the variables that a frame holds itself
_BAR = ("n", "last_print_n")
_COUNT_AT = object.__basicsize__  # offset of an enumerate's counter, unchanged since Python 2.3


def namespace(frame: FrameType) -> dict[str, Any]:
    """Return the mapping that reads and writes the frame's own variables. Use this instead of ``frame.f_locals``.

    A jump to another line sets the hidden variables of a module's comprehensions to None. From then on, ``f_locals``
    has only those.
    """
    known = frame.f_locals
    if frame.f_code.co_flags & CO_OPTIMIZED or type(known) is not _PROXY:
        return known
    return frame.f_globals if all(value is None for value in known.values()) else known


def variables(frame: FrameType) -> dict[str, Any]:
    """Return a copy of the frame's local variables that have a value."""
    return dict(namespace(frame))


def seen(frame: FrameType, names: Iterable[str]) -> dict[str, Any]:
    """Return the values that `names` have in the frame's locals or globals. This is faster than :func:`variables`."""
    known = namespace(frame)
    others = frame.f_globals
    return {name: known[name] if name in known else others[name] for name in names if name in known or name in others}


def check(frame: FrameType, names: Iterable[str]) -> None:
    """Check that the variable names that the script has given to ``run.keep`` or ``run.carry`` exist.

    Each of `names` must occur in the code of `frame`, in one of its callers, or in its globals. Otherwise this raises
    ConfigurationError.
    """
    codes = [caller.f_code for caller in callers(frame)]
    known = {name for code in codes for name in (*_own_variables(code), *code.co_names)}
    for name in names:
        if name not in known and name not in frame.f_globals:
            raise ConfigurationError(
                f"the training loop has no variable {name}: run.keep() and run.carry() name one there"
            )


def is_visible(frame: FrameType, name: str) -> bool:
    """Return whether the code in `frame` or a caller has a variable called `name`, even one without a value so far."""
    scope = scope_of(frame, name)
    if isinstance(scope, FrameType) or name in scope:
        return True
    stores = (found for found in dis.get_instructions(frame.f_code) if found.opname in ("STORE_NAME", "STORE_GLOBAL"))
    return any(store.argval == name for store in stores)


def find(frame: FrameType, names: Iterable[str]) -> dict[str, Any]:
    """Return the values of the named variables, searching `frame` and then its callers. Unset names are omitted."""
    values = {}
    for name in names:
        home = scope_of(frame, name)
        known = variables(home) if isinstance(home, FrameType) else home
        if name in known:
            values[name] = known[name]
    return values


def assign(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Set variables of running functions. `values` maps each variable's name to its new value.

    Each variable is looked for in `frame` and then in its callers. If it is not found, it is set as a global of
    `frame`.
    """
    for name, value in values.items():
        home = scope_of(frame, name)
        if isinstance(home, FrameType):
            home.f_locals[name] = value
        else:
            home[name] = value


def scope_of(frame: FrameType, name: str) -> FrameType | dict[str, Any]:
    """Return the frame or globals dict that holds the variable `name`, searching `frame` and then its callers.

    A global that the code on the way does not use hides no variable of a function further out. If no frame has the
    variable, return the globals of `frame`.
    """
    unused = None
    for caller in callers(frame):
        code = caller.f_code
        if name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars) and name in _own_variables(code):
            return caller if unused is None or caller.f_globals is unused else unused
        if name in caller.f_globals and unused is None:
            if name in code.co_names and name in _used_globals(code):
                return caller.f_globals
            unused = caller.f_globals
        if code.co_name == "<module>":
            break  # the frames further out are orch's
    return frame.f_globals if unused is None else unused


@functools.cache
def _used_globals(code: CodeType) -> frozenset[str]:
    """Return the names of the global variables that `code` reads or writes."""
    instructions = dis.get_instructions(code)
    return frozenset(one.argval for one in instructions if one.opname.endswith(("_GLOBAL", "_NAME")))


@functools.cache
def _own_variables(code: CodeType) -> frozenset[str]:
    """Return the names of a function's variables, or an empty set if `code` is the body of a module or class.

    Variables that exist only inside comprehensions are left out. `co_varnames` includes those (PEP 709), so this
    function inspects the bytecode to tell them apart.
    """
    if not code.co_flags & CO_OPTIMIZED:
        return frozenset()
    count = code.co_argcount + code.co_kwonlyargcount + (code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)).bit_count()
    names = {*code.co_varnames[:count], *code.co_freevars}
    uses = [
        (instruction, (at.lineno, at.col_offset or 0), (at.end_lineno or at.lineno, at.end_col_offset or 0))
        for instruction in dis.get_instructions(code)
        if instruction.opcode in (*dis.haslocal, *dis.hasfree) and (at := instruction.positions) and at.lineno
    ]
    comprehensions = {(start, end) for instruction, start, end in uses if instruction.opname == "LOAD_FAST_AND_CLEAR"}
    hidden = {instruction.argval for instruction, _, _ in uses if instruction.opname == "LOAD_FAST_AND_CLEAR"}
    for instruction, start, end in uses:
        used = {*instruction.argval} if isinstance(instruction.argval, tuple) else {instruction.argval}
        is_inside = any(first <= start and end <= last for first, last in comprehensions)
        names |= used - hidden if is_inside else used
    return frozenset(names)


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield `frame` and then its callers, innermost first."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def readers(iterator: object) -> Iterator[object]:
    """Yield the built-in iterators, such as `map` or `zip`, that wrap `iterator`, innermost first.

    Such iterators have no Python frame, so they are found through the garbage collector.
    """
    reader: object | None = iterator
    while reader is not None:
        holders = gc.get_referrers(reader)
        # `zip` holds a tuple. So does `holders`, which must not get itself: a cycle would outlive the script's `break`.
        of_tuples = [holder for referrer in holders if type(referrer) is tuple for holder in gc.get_referrers(referrer)]
        reader = next((holder for holder in (*holders, *of_tuples) if type(holder) in _WITHOUT_FRAMES), None)
        if reader is not None:
            yield reader


def _shift_bar(frame: FrameType, by: int) -> None:
    """Advance a tqdm progress bar by `by` items. Do nothing unless `frame` is running the bar's ``__iter__``.

    tqdm keeps its count both in local variables and in attributes, so both are updated.
    """
    known = seen(frame, ("self", *_BAR))
    if known.keys() < {"self", *_BAR} or not hasattr(known["self"], "initial"):
        return
    frame.f_locals.update({name: known[name] + by for name in _BAR})
    for name in ("initial", *_BAR):
        setattr(known["self"], name, getattr(known["self"], name) + by)


class _Slice(ctypes.Structure):
    """The C memory layout of an `itertools.islice`, through which its counter can be changed."""

    _fields_ = tuple((name, ctypes.c_ssize_t) for name in ("source", "next", "stop", "step", "count"))


def shift_readers(frame: FrameType, by: int) -> None:
    """Make the iterators that wrap a generator count `by` additional items, without reading any.

    `frame` is the frame of the running generator. This affects `enumerate`, `islice` and tqdm progress bars.
    """
    assert frame.f_back is not None
    shift_count(frame.f_generator, frame.f_back, by, slices=True)


def shift_count(iterator: object, frame: FrameType, by: int, *, slices: bool = False) -> None:
    """Add `by` to the counter of each `enumerate` and tqdm progress bar that wraps `iterator`.

    `frame` is the frame that is requesting the next item. Indirect wrappers are included, as in
    `enumerate(tqdm(iterator))`. If `slices` is true, the counter of an `islice` is also advanced, unless that `islice`
    is skipping items.
    """
    generators = [caller for caller in callers(frame) if caller.f_code.co_flags & CO_GENERATOR]
    around = [outer.f_generator for outer in generators]
    for outer in generators:
        _shift_bar(outer, by)
    sources = [iterator, *around]
    while sources:
        shifted = [reader for reader in gc.get_referrers(*sources) if _shift(reader, sources, by, slices=slices)]
        sources = shifted if slices else []


def upcoming_count(iterator: object, frame: FrameType) -> int | None:
    """Return the number that an `enumerate` around `iterator` will give to the item that `frame` is requesting.

    Return None if there is no `enumerate`.
    """
    around = [caller.f_generator for caller in callers(frame) if caller.f_code.co_flags & CO_GENERATOR]
    # A list, because `readers` refers to itself until it is exhausted.
    counters = [reader for source in (iterator, *around) for reader in readers(source) if type(reader) is enumerate]
    return next((int(counter.__reduce__()[1][1]) for counter in counters), None)


def _shift(reader: object, sources: Iterable[object], by: int, *, slices: bool) -> bool:
    """Add `by` to the internal counter of the iterator `reader`, and return whether that was possible.

    This works for an `enumerate`. If `slices` is true, it also works for an `islice` over one of the iterators
    `sources`.
    """
    if type(reader) is enumerate:
        count = ctypes.c_ssize_t.from_address(id(reader) + _COUNT_AT)
        if count.value == reader.__reduce__()[1][1]:
            count.value += by
            return True
    elif slices and type(reader) is itertools.islice:
        fields = _Slice.from_address(id(reader) + _COUNT_AT)
        if fields.source in map(id, sources) and (fields.step, fields.next) == (1, fields.count):
            fields.next = fields.count = fields.count + by
            return True
    return False
