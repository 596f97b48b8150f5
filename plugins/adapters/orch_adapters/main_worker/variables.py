"""Transfer of script variables that only the main worker (rank 0) has changed to the worker that replaces it.

An example is the best validation score. The replacement gets all such variables, or else the job returns to a
checkpoint that has them. A best score without the matching weights would be wrong.

Every worker records the step in which each variable last changed. The main worker writes these steps to a file. Its
replacement compares them with the steps that it receives from another worker. A later step in the file means that only
the main worker has changed the variable.

The main worker also saves the changed values after each statement that only it runs, provided that all are small plain
data. The replacement loads these values if they include every variable that it lacks.

Other modules, classes and closures are slow to list, so they are compared only around some of those statements. A
change there always makes the job return to a checkpoint.
"""

import functools
import math
import operator
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from orch_adapters.main_worker.journal import journal_of
from orch_runtime.api.training import AdapterSession, bytes_of, decode, encode, with_secrets, without_secrets
from orch_runtime.api.variables import (
    BIND,
    OVERWRITE,
    REMOVE,
    UNSENDABLE,
    Changes,
    Entry,
    IndirectState,
    Kind,
    Path,
    ScriptObjects,
    ScriptState,
    apply,
    can_send,
    change_to,
    checksum,
    fingerprint_of,
    shown,
)

STORED_BYTES = 256 << 10
STORED_ITEMS = 5000  # of one collection, which is stored again whenever it grows
ENDS = 16  # the items at each end of a long collection that are compared
NAMES_KEPT = 200
NAMED = 12
FIRST_CHECKS = 3  # runs of each statement around which other modules, classes and closures are always compared
CHECKED_SHARE = 0.001  # of the time that later runs may spend on listing them

Marks = dict[Path, Any]


class _AllMarks(NamedTuple):
    """The fingerprints of the script's variables at one moment. Those of each dormant container are kept apart."""

    awake: Marks
    dormant: Mapping[Path, Marks]

    def beside(self, other: _AllMarks) -> Marks:
        """Return the fingerprints to compare with `other`: all except those of containers that are dormant in both."""
        own = (marks for path, marks in self.dormant.items() if other.dormant.get(path) is not marks)
        return functools.reduce(operator.or_, own, self.awake)


class MainVariables:
    """A record of when each script variable last changed, used to find changes that only the main worker has made."""

    def __init__(
        self, session: AdapterSession, objects: ScriptObjects, state: ScriptState, indirect: IndirectState
    ) -> None:
        self._session = session
        self._objects = objects
        self._state = state
        self._journal = journal_of(session)
        self._changed_at: dict[str, int] = {}  # by variable
        self._marks: _AllMarks | None = None  # at the start of the step
        self._weights: Marks | None = None  # the checksums of unprepared models, at their last comparison
        self._of_dormant: dict[Path, tuple[object, Marks]] = {}  # each container's entries, and their fingerprints
        self._steps = 0
        self._outside: _AllMarks | None = None  # on the main worker: when it has last entered or left a statement
        self._depth = 0  # of the main-only statements that are running; a framework's save may enclose one
        self._own: set[Path] = set()  # changed by main-only statements
        self._common: set[str] = set()  # variables that other code changes
        self._is_from_main: bool | None = None  # of a state that has just arrived
        self._indirect = _IndirectChanges(indirect)

    def note_step(self) -> None:
        """Record which of the script's variables have changed since the previous step."""
        marks = self._mark_all()
        step = self._session.steps_applied
        changed = _changed(self._marks, marks)
        if not self._steps & (self._steps - 1):  # at powers of two, because this reads from the device
            changed += self._changed_weights()
        self._marks = marks
        self._steps = self._steps + 1
        self._changed_at |= dict.fromkeys(self._names(changed), step)
        if self._session.is_main:
            self._note_common(marks)
            self._journal.changed_at = dict([*self._changed_at.items()][:NAMES_KEPT])

    @property
    def is_in_statement(self) -> bool:
        return self._depth > 0

    def enter_statement(self, site: str = "") -> None:
        """Note that a statement begins that only rank 0 runs. `site` is its place, if it is the script's own."""
        if not self._depth:
            self._note_common(self._mark_all())
        if site:
            self._indirect.enter(site)
        self._depth += 1

    def leave_statement(self) -> None:
        """Save the variables that were changed by the statement that has just ended, which only rank 0 runs.

        A replacement worker can load them only after the next call of :meth:`Journal.write`.
        """
        self._depth -= 1
        before, self._outside = self._outside, self._mark_all()
        changed = _changed(before, self._outside)
        if self._indirect.leave() or changed:
            self._own.update(changed)
            self._store()

    def _note_common(self, marks: _AllMarks) -> None:
        new = self._names(_changed(self._outside, marks)) - self._common
        self._common = self._common | new
        self._outside = marks
        if new & self._names(self._own):
            self._store()

    def _store(self) -> None:
        entries = self._state.dormant.table(self._own).entries
        changes: Changes = {}
        self._own = {path for path in self._own if path in entries or self._state.existed(path)}
        names = self._names(self._own)
        for path in (path for path in self._own if self._name(path) not in self._common):
            operation, value = change_to(entries[path]) if path in entries else (REMOVE, None)
            is_in_place = operation == BIND and self._state.is_original(path, value)
            changes[path] = OVERWRITE if is_in_place else operation, value
        # A variable that is first set in training is usually a temporary, and reading it without a value raises.
        old = {path: change for path, change in changes.items() if self._state.existed(path[:2])}
        variables = {path[:2] for path in changes.keys() - old.keys()}
        new = [{path: change for path, change in changes.items() if path[:2] == variable} for variable in variables]
        small = {
            path: change
            for variable_changes in new
            if _is_small(variable_changes)
            for path, change in variable_changes.items()
        }
        stored = next((candidate for candidate in (old | small, old) if _is_small(candidate)), None)
        data = None if stored is None else without_secrets(bytes(bytes_of(encode({"changes": stored}))))
        unrestorable = (names & self._common) | self._indirect.names
        self._journal.store_variables(data, sorted(names - self._common), sorted(unrestorable))

    # ---------------------------------------------------------------- for a successor

    def state_dict(self) -> dict[str, Any]:
        changed = [*_changed(self._marks, self._mark_all()), *self._changed_weights()]
        self._changed_at |= dict.fromkeys(self._names(changed), self._session.steps_applied)
        return {"changed_at": {**self._changed_at}, "is_from_main": self._session.is_main and not self.has_arrived}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._changed_at = {**state["changed_at"]}
        self._is_from_main = state["is_from_main"]
        self._marks = self._weights = self._outside = None

    @property
    def has_arrived(self) -> bool:
        return self._is_from_main is not None

    def take_over(self, recover: Callable[[str], None]) -> None:
        """Restore the script variables that only rank 0 had changed, if this worker has just taken over as rank 0.

        The values come from a file that its predecessor has written. `recover` is called with the names of any
        variables that cannot be restored.
        """
        is_from_main, self._is_from_main = self._is_from_main, None
        if is_from_main is None or not self._session.is_main:
            return
        journal = self._journal
        step = self._session.steps_applied
        data = self._journal.read_variables()
        changes: Changes = {}
        if data:
            changes = decode(torch.frombuffer(bytearray(with_secrets(data)), dtype=torch.uint8))["changes"]
        stored = journal.variables
        if is_from_main:
            self._own = {*changes}
            self._common = {*stored.common}
            if stored.step > step and data:
                self._store()
            return
        received = self._changed_at
        lacking = {
            name for name, at in journal.changed_at.items() if received.get(name, -1) < (at if at <= step else 0)
        }
        lacking = (lacking | {*stored.names}) - {*stored.common}
        if data and stored.step <= step and lacking <= {*stored.names}:
            table = self._objects.table()
            restorable = {
                path: change for path, change in changes.items() if self._name(path) or path[:2] not in table.entries
            }
            self._changed_at |= dict.fromkeys(lacking, step)
            self._own = {*restorable}
            lacking = self._names(apply(table, restorable))
        else:
            journal.store_variables(None, [], [])
        if lost := sorted({name.partition(" in ")[0] for name in (*lacking, *stored.common)}):
            recover(", ".join(lost[:NAMED]) + (f" and {len(lost) - NAMED} more" if len(lost) > NAMED else ""))

    # ---------------------------------------------------------------- comparisons

    def _mark_all(self) -> _AllMarks:
        table = self._state.dormant.table()
        self._of_dormant = {path: self._mark_dormant(path) for path in table.omitted}
        awake = {path: _mark(entry) for path, entry in table.entries.items() if path not in table.omitted}
        return _AllMarks(awake, {path: marks for path, (_, marks) in self._of_dormant.items()})

    def _mark_dormant(self, container: Path) -> tuple[object, Marks]:
        entries = self._state.dormant.entries_in(container)
        known = self._of_dormant.get(container)
        if known is not None and known[0] is entries:
            return known
        return entries, {path: _mark(entry) for path, entry in entries.items()}

    def _changed_weights(self) -> list[Path]:
        """Return the locations of the script's tensors whose contents have changed since the previous call.

        This compares checksums, so it also finds writes through `.data`, which do not raise a tensor's version counter.
        """
        entries = self._objects.table(complete=True).entries
        before = self._weights
        self._weights = {
            path: checksum(entry.value, sampled=True)
            for path, entry in entries.items()
            if isinstance(entry.value, Tensor)
        }
        return _differing(before, self._weights)

    def _names(self, paths: Iterable[Path]) -> set[str]:
        return {self._name(path) for path in paths if path not in self._objects.changing} - {""}

    def _name(self, path: Path) -> str:
        """Return a name for messages, such as "state.best in train()", for the script's value at `path`.

        Return "" for variables that are not worth reporting: those created during training, and the loop's temporaries.
        """
        if not self._state.existed(path[:2]) or path[:2] in self._objects.temporaries:
            return ""
        attributes = (at for at, part in enumerate(path[:4]) if isinstance(part, str) and part.isidentifier())
        return f"{shown(path[: max(attributes, default=1) + 1])} in {path[0]}"


class _IndirectChanges:
    """A detector of the changes that main-only statements make in other modules, classes and closures.

    Attributes:
        names: The variables that they have changed.
    """

    def __init__(self, state: IndirectState) -> None:
        self._state = state
        self.names: set[str] = set()
        self._before: Marks | None = None  # if the running statement is compared
        self._checks = Counter[str]()  # by site
        self._due_at: dict[str, float] = {}

    def enter(self, site: str) -> None:
        began = time.monotonic()
        if self._checks[site] < FIRST_CHECKS or began >= self._due_at[site]:
            self._checks[site] += 1
            self._before = self._marks()
            self._due_at[site] = began + (time.monotonic() - began) / CHECKED_SHARE

    def leave(self) -> bool:
        """Return whether the statement has changed a further variable."""
        before, self._before = self._before, None
        changed = () if before is None else _differing(before, self._marks())
        new = {f"{path[0]}.{shown(path[:2])}" for path in changed} - self.names
        self.names |= new
        return bool(new)

    def _marks(self) -> Marks:
        return {path: _mark(entry) for path, entry in self._state.script_values().items()}


class _Identity:
    """A weak reference that compares by object identity, because `==` on tensors compares elements."""

    def __init__(self, value: object) -> None:
        self._reference = weakref.ref(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._reference() is other._reference()

    __hash__ = None  # type: ignore[assignment]


def _mark(entry: Entry) -> Any:
    """Return a cheap fingerprint of a script variable for detecting changes, without reading from a device."""
    value = entry.value
    if isinstance(value, float):
        return "nan" if math.isnan(value) else float(value)  # NumPy's would compare itself with each item of a tuple
    if value is None or isinstance(value, int | str):
        return value
    if isinstance(value, Tensor):
        return _Identity(value), 0 if value.is_inference() else value._version
    if entry.kind is Kind.VALUE and isinstance(value, list | tuple | deque | dict):
        items = value.values() if isinstance(value, dict) else value
        some = items if len(value) <= 2 * ENDS else (*islice(items, ENDS), *islice(reversed(items), ENDS))
        return len(value), [_mark(Entry(Kind.VALUE, item)) for item in some]
    if isinstance(value, np.ndarray):
        return value.shape, checksum(value, sampled=True)
    if isinstance(value, set | frozenset) and len(value) > STORED_ITEMS:
        return len(value)
    return fingerprint_of(entry)


def _changed(before: _AllMarks | None, now: _AllMarks) -> list[Path]:
    return [] if before is None else _differing(before.beside(now), now.beside(before))


def _differing(before: Marks | None, now: Marks) -> list[Path]:
    if before is None:
        return []
    return [path for path, mark in now.items() if before.get(path, before) != mark] + [*before.keys() - now.keys()]


def _is_small(changes: Changes) -> bool:
    values = [value for _, value in changes.values()]
    if any(operation == UNSENDABLE for operation, _ in changes.values()):
        return False
    is_short = all(len(value) <= STORED_ITEMS for value in values if isinstance(value, list | dict | set))
    return is_short and can_send(values, STORED_BYTES)
