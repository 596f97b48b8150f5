"""The variables and objects that a pass can reach, and the undoing of its changes to them.

Every step has to find out whether its pass has changed any, and most passes have not. So one :class:`Snapshot` serves
many steps, and a step compares only identities and version counters. That misses writes through a tensor's `.data`, and
changes inside large arrays and containers, until a repeated pass has shown that they occur.
"""

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from operator import call, is_
from types import FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from orch_runtime.worker.internals.frame_variables import namespace
from orch_runtime.worker.internals.torch_private import keeping_versions
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.user_code.script_code import is_own_module
from orch_runtime.worker.variables.object_changes import REMOVE, UNSENDABLE, Changes, Saved, Snapshot, is_equal
from orch_runtime.worker.variables.object_scopes import ClosureVariables
from orch_runtime.worker.variables.script_variables import ScriptObjects, scope_name
from orch_runtime.worker.variables.variable_holders import SlottedAttributes, SomeVariables
from orch_runtime.worker.variables.variable_liveness import globals_of_functions
from orch_runtime.worker.variables.variable_table import LONG, SCALARS, Entry, Kind, Path

SMALL_BYTES = 4096  # of an array whose elements every step compares


class PassVariables:
    """The part of a script's variables that some code in the function of `frame` can reach.

    Args:
        names: The variables that the code mentions. The globals and closures of the functions that it may call are
            added.
        left_out: Variables of the function or its module that need no undoing.
        restored_elsewhere: Objects that need no undoing either, apart from the parameters and buffers in `prepared`.

    Attributes:
        scope: The name of the function's scope in paths.
    """

    def __init__(
        self,
        frame: FrameType,
        names: Collection[str],
        left_out: Collection[str],
        prepared: Prepared,
        restored_elsewhere: Iterable[Any] = (),
    ) -> None:
        self.scope = scope_name(frame)
        is_module = namespace(frame) is frame.f_globals
        self._names = {*names, *(globals_of_functions(frame.f_code.co_filename) if is_module else ())} - {*left_out}
        self._own = SomeVariables(namespace(frame), self._names)
        self.objects = ScriptObjects({self.scope: self._own} | _scopes_behind(frame, names))
        self.objects.opens_optimizers = self.objects.filter.watches_libraries = self.objects.filter.skips_shared = True
        modules = (module for _, module in prepared.modules)
        self.objects.extend({}, (), (), [*modules, *prepared.parameters, *restored_elsewhere])
        self._start: _LastingSnapshot | None = None
        self.is_open = False  # from `begin` until the changes are undone

    def follow(self, frame: FrameType | None) -> None:
        """Use the variables of `frame`, another call of the same function. None releases the present call."""
        self._own.namespace = {} if frame is None else namespace(frame)

    def begin(self) -> None:
        """Record the present values, because the script is about to run the code."""
        if self._start is None or not self._start.refresh():
            self._start = _LastingSnapshot(self.objects)
        self.is_open = True

    @property
    def start(self) -> Snapshot:
        """The values at the latest call of :meth:`begin`."""
        assert self._start is not None
        return self._start

    def take_start(self) -> Snapshot:
        """Return the values at the latest call of :meth:`begin`, and keep later calls from updating them."""
        start = self.start
        self._start = None
        return start

    def changes(self, frame: FrameType | None = None) -> Changes:
        """Return what has changed since :meth:`begin`. In a replay, `frame` has the function's variables."""
        assert self._start is not None
        own = self._own.namespace
        self._own.namespace = own if frame is None else namespace(frame)
        try:
            return self._start.quick_changes()
        finally:
            self._own.namespace = own

    def changes_since(self, start: Snapshot, frame: FrameType | None = None) -> Changes:
        """Return what has changed since the snapshot `start`. In a replay, `frame` has the function's variables."""
        if frame is None or namespace(frame) is frame.f_globals:
            return _with_handles_kept(start, start.changes(copies=False))
        names = self._names.intersection(name for name in namespace(frame) if name.isidentifier())
        return _with_handles_kept(
            start, start.changes({self.scope: SomeVariables(namespace(frame), names)}, copies=False)
        )

    def undo(self, paths: Iterable[Path]) -> None:
        """Reset the variables at `paths` to their values at :meth:`begin`."""
        self.start.restore(paths)
        self.is_open = False

    @contextmanager
    def as_before(self, start: Snapshot | None = None) -> Iterator[bool]:
        """Return a context in which the variables are as at :meth:`begin`, or as in the snapshot `start`.

        It yields whether anything had to be reset. The script may have a backward pass to come, which must not find
        that its tensors were modified.
        """
        start = start or self.start
        changes = start.quick_changes() if isinstance(start, _LastingSnapshot) else start.changes(copies=False)
        values = (start.table.entries[path].value for path in changes if path in start.table.entries)
        tensors = tuple(value for value in values if isinstance(value, Tensor) and not value.is_inference())
        added = changes.keys() - self.objects.changing
        self.objects.changing |= added  # so that large ones are copied
        now = Snapshot(self.objects)
        self.objects.changing -= added
        with keeping_versions(tensors):
            start.restore(changes)
            try:
                yield bool(changes)
            finally:
                now.restore(_with_handles_kept(now, now.changes(copies=False)))


class _LastingSnapshot(Snapshot):
    """A snapshot that can tell quickly that nothing has changed, and can follow small changes between two passes."""

    def __init__(self, objects: ScriptObjects) -> None:
        super().__init__(objects)
        table = self.table
        self._known_changing = len(objects.changing)
        data = {*table.long} - {path[:length] for path in objects.changing for length in range(2, len(path) + 1)}

        def is_in_data(path: Path) -> bool:
            return bool(data) and any(path[:length] in data for length in range(2, len(path) + 1))

        self._holders = {path: holder for path, holder in table.holders.items() if not is_in_data(path)}
        mutable = [holder for holder in self._holders.values() if not _is_frozen(holder)]
        # A view of a dictionary stays up to date, so most holders need no call in each step.
        self._views = [dict.values(holder) for holder in mutable if isinstance(holder, dict)]
        self._lists = [holder for holder in mutable if isinstance(holder, list)]
        self._readers = [_reader(holder) for holder in mutable if not isinstance(holder, dict | list)]
        self._items = {path: dict(_items(holder)) for path, holder in self._holders.items()}
        self._values = self._present_values()
        self._marks = {
            path: self._mark(path, saved)
            for path, saved in self._saved.items()
            if not is_in_data(path[:-1]) and not _is_constant(saved.value)
        }

    def _present_values(self) -> list[Any]:
        return [*chain(*self._views, *self._lists, *map(call, self._readers))]

    def _has_same_values(self) -> bool:
        values = self._present_values()
        if len(values) != len(self._values):
            return False
        return all(map(is_, values, self._values)) or all(map(_is_same, values, self._values))

    def _mark(self, path: Path, saved: Saved) -> object:
        """Return a value that changes when the script modifies the value at `path` in place."""
        value = saved.value
        if path not in self._objects.changing:
            if isinstance(value, Tensor):
                return value.is_inference() or value._version
            if isinstance(value, np.ndarray) and value.nbytes > SMALL_BYTES:
                return None
            if isinstance(value, Collection) and not isinstance(value, np.ndarray) and len(value) >= LONG:
                return len(value)
        return saved.is_intact

    def _modified(self) -> list[Path]:
        return [path for path, mark in self._marks.items() if self._mark(path, self._saved[path]) != mark]

    def quick_changes(self) -> Changes:
        """Return the changes since the last refresh, but for values that look unmodified: their backups may be old."""
        modified = self._modified()
        if not modified and self._has_same_values():
            return {}
        unmodified = {path: self._saved[path].value for path in self._saved.keys() - modified}
        changes = _with_handles_kept(self, self.changes(copies=False))
        return {path: change for path, change in changes.items() if unmodified.get(path, self) is not change[1]}

    def refresh(self) -> bool:
        """Bring this snapshot up to date, or return False if more than numbers and contents have changed."""
        if len(self._objects.changing) != self._known_changing:
            return False
        if not self._has_same_values():
            if not all(self._refresh_scalars(path, holder) for path, holder in self._holders.items()):
                return False
            self._values = self._present_values()
        for path in self._modified():
            self._saved |= self._backups_of({path: self.table.entries[path]})
            self._marks[path] = self._mark(path, self._saved[path])
        return True

    def _refresh_scalars(self, path: Path, holder: Any) -> bool:
        before = self._items[path]
        now = self._items[path] = dict(_items(holder))
        if now.keys() != before.keys():
            return False
        for key, value in now.items():
            if value is before[key]:
                continue
            names = [name for name in ((*path, key), (*path, (key,))) if name in self.table.entries]
            if type(value) in SCALARS and type(before[key]) in SCALARS:
                self.table.entries.update(dict.fromkeys(names, Entry(Kind.VALUE, value)))
            elif names or type(value) is not type(before[key]):  # an unlisted object, such as a loader, stays unlisted
                return False
        return True


def _items(holder: Any) -> Iterable[tuple[Any, Any]]:
    items: Iterable[tuple[Any, Any]] = enumerate(holder) if isinstance(holder, list | tuple) else holder.items()
    return items


def _is_frozen(holder: Any) -> bool:
    """Return whether the script cannot assign to `holder`, which may still contain values that it can modify."""
    return isinstance(holder, tuple) or (isinstance(holder, SlottedAttributes) and holder.is_frozen)


def _reader(holder: Any) -> Callable[[], Iterable[Any]]:
    """Return the fastest function that lists the present values in `holder`."""
    if isinstance(holder, SomeVariables | SlottedAttributes):
        return holder.values
    return lambda: [value for _, value in holder.items()]


def _is_same(now: Any, before: Any) -> bool:
    return now is before or (type(now) in SCALARS and is_equal(now, before))


def _is_constant(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) < LONG and all(type(item) in SCALARS for item in value)


def _with_handles_kept(start: Snapshot, changes: Changes) -> Changes:
    """Return `changes` without the variables that have got an unlisted value, such as a file that was just opened."""
    is_handle = {path for path, (operation, _) in changes.items() if operation == REMOVE and start.table.is_set(path)}
    return {path: change for path, change in changes.items() if path not in is_handle}


def undoable(changed: Changes) -> list[Path]:
    """Select the script variables to reset after a shard's pass, from those that the pass has `changed`.

    Normally a pass's changes are undone, sent to all workers, merged, and then applied again. That is impossible for an
    object that cannot be sent. So such objects and their contents are left out of the returned list, and keep their
    changes.
    """
    staying = {path for path, (operation, _) in changed.items() if operation == UNSENDABLE}
    return [path for path in changed if not any(path[:length] in staying for length in range(2, len(path) + 1))]


def _scopes_behind(frame: FrameType, names: Collection[str]) -> dict[str, Any]:
    """Return the globals and closures that code in `frame` can reach through the variables `names`, by scope name."""
    module = str(frame.f_globals.get("__name__"))
    scopes: dict[str, Any] = {}
    if namespace(frame) is not frame.f_globals:
        used = {*names, *globals_of_functions(frame.f_code.co_filename)}
        scopes[module] = SomeVariables(frame.f_globals, used - {*frame.f_code.co_varnames, *frame.f_code.co_cellvars})
    known: Mapping[str, Any] = frame.f_globals | dict(namespace(frame))
    for name in sorted(known.keys() & names):
        value = known[name]
        if type(value) is FunctionType and value.__closure__ and is_own_module(value.__module__ or ""):
            scopes[f"{name}() closure"] = ClosureVariables(value)
        home = value.__name__ if type(value) is ModuleType else type(value).__module__
        home = value.__module__ or "" if type(value) is FunctionType else home
        if home != module and is_own_module(home) and (file := getattr(sys.modules.get(home), "__file__", None)):
            scopes[home] = SomeVariables(vars(sys.modules[home]), {*globals_of_functions(file)})
    return scopes
