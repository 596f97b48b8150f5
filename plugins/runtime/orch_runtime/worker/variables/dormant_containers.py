"""Exemption of large, unchanging containers from the comparisons that every step makes of the script's variables.

Scripts hold data beside their state, such as a list of examples or a vocabulary. Searching and copying that several
times per step can take far longer than the step. So a large container that stays unchanged for a few steps becomes
*dormant*: a step then looks only at its identity and its length.

A dormant container *wakes*, and is tracked like any other variable again, in these cases:

* It is replaced, or its length changes. The step in which that happens notices it, so nothing is missed.
* Another worker, on which it is not dormant, reports a change to it.
* Its contents differ when they are compared: in a trial, for a checkpoint or a new worker, and at the end of a loop.

Waking always compares the contents. If old items have changed, orch cannot know when, and has to warn. A change in a
pass may have been repeated, and has not reached the other workers.

Checkpoints and new workers get the current contents in any case, because they read a complete table.
"""

import operator
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from orch_runtime.worker.variables.object_changes import ALIAS, COPIED_ITEMS, Changes, Saved, Snapshot
from orch_runtime.worker.variables.script_variables import ScriptObjects
from orch_runtime.worker.variables.variable_table import (
    NO_OMISSIONS,
    SCALARS,
    Entry,
    Kind,
    Omissions,
    Path,
    Table,
    shown,
)

QUIET_STEPS = 3  # for which a container must stay unchanged
LARGE_ENTRIES = 200  # of a container whose items have entries of their own
LARGE_ITEMS = 500  # of a container that is one value, and so costs less per item
CHANGED = (
    "{name} has changed after orch had taken it for constant data, and orch tracks it again now. If the loss or code "
    "that only the main worker runs has changed it, results may differ from plain Python's: keep the values that "
    "training changes in a variable of their own"
)


@dataclass(slots=True)
class _Contents:
    """The part of a snapshot that describes the container at `path` and everything inside it."""

    path: Path
    table: Table
    saved: Mapping[Path, Saved]
    _own_items: dict[Any, Any] | list[Any] = field(init=False)
    _inner_items: dict[Path, list[Any]] = field(init=False)  # of each dictionary, list and object in the container
    length: int = field(init=False)
    is_awake: bool = False  # true once the container has been dormant, and no longer is
    is_edited: bool = False  # true if it has woken with other contents than the recorded ones

    def __post_init__(self) -> None:
        self.length = len(self.value)
        self._own_items = {**self.value} if isinstance(self.value, dict) else [*self.value]
        self._inner_items = {
            path: _keys_and_items(holder) for path, holder in self.table.holders.items() if path != self.path
        }

    @property
    def value(self) -> Any:
        return self.table.entries[self.path].value

    def has_changed(self) -> bool:
        """Return whether anything has changed, other than that the container itself has gained or lost items."""
        holders = self.table.holders
        return not (
            self._has_own_items()
            and all(_are_same(old, _keys_and_items(holders[path])) for path, old in self._inner_items.items())
            and all(saved.is_intact for path, saved in self.saved.items() if path != self.path)
        )

    def _has_own_items(self) -> bool:
        """Return whether the container has the recorded items, as far as its present length allows."""
        old = self._own_items
        now = self.value
        if isinstance(old, dict):
            common = old.keys() & now.keys()
            return len(common) == min(len(old), len(now)) and all(_is_same(old[key], now[key]) for key in common)
        if isinstance(now, set | frozenset):
            return now.issuperset(old) or now.issubset(old)
        return _are_same(old[: len(now)], now[: len(old)])


class DormantContainers:
    """The record of which of the script's containers are dormant. `warn` is called about a change that was missed."""

    def __init__(self, objects: ScriptObjects, warn: Callable[[str], None]) -> None:
        self._objects = objects
        self._warn = warn
        self._dormant: dict[Path, _Contents] = {}
        self._omissions = NO_OMISSIONS  # it is replaced and never modified, because snapshots keep it
        self._candidates: dict[Path, tuple[_Contents, int]] = {}  # with the number of the step that has recorded them
        self._excluded: dict[Path, int] = {}  # the ids of containers that have changed, or that do not qualify
        self._steps = 0

    def begin_step(self) -> QuickSnapshot:
        """Return a snapshot for a new step, and let containers become dormant that have stayed unchanged."""
        self._steps += 1
        self._review_candidates()
        snapshot = self.snapshot()
        self._record_candidates(snapshot)
        return snapshot

    def snapshot(self) -> QuickSnapshot:
        """Return a snapshot of the script's variables without the contents of dormant containers."""
        self._wake_changing()
        return QuickSnapshot(self._objects, self._omissions, self._dormant, self._wake)

    def table(self, needed: Iterable[Path] = ()) -> Table:
        """Return a table of the script's variables, without dormant contents unless some of them are `needed`."""
        is_inside = self._dormant and any(_containers_of(path, self._dormant) for path in needed)
        return self._objects.table(omissions=NO_OMISSIONS if is_inside else self._omissions)

    def table_for(self, changes: Changes) -> Table:
        """Return a table to which `changes` can be applied."""
        targets = (value for operation, value in changes.values() if operation == ALIAS)
        return self.table((*changes, *targets))

    def entries_in(self, path: Path) -> Mapping[Path, Entry]:
        """Return the entries of the dormant container at `path` and of its contents."""
        return self._dormant[path].table.entries

    def compare(self) -> None:
        """Compare the contents of all dormant containers, and wake those that have changed."""
        for path, contents in [*self._dormant.items()]:
            if contents.has_changed():
                self._wake(path)

    def forget(self) -> None:
        """Track all containers again, without comparing them. They may become dormant anew."""
        self._candidates = {}
        self._set_dormant({})

    def _wake(self, path: Path) -> None:
        if (contents := self._dormant.get(path)) is None:
            return
        self._excluded[path] = id(contents.value)
        self._set_dormant({other: kept for other, kept in self._dormant.items() if other != path})
        if contents.has_changed():
            contents.is_edited = True
            self._warn(CHANGED.format(name=shown(path)))

    def _wake_changing(self) -> None:
        for path in self._changing(self._dormant):
            self._wake(path)

    def _changing(self, containers: Collection[Path]) -> set[Path]:
        """Return those of `containers` in which a pass of any worker has changed something."""
        if not containers:
            return set()
        return {container for path in self._objects.changing for container in _containers_of(path, containers)}

    def _set_dormant(self, dormant: dict[Path, _Contents]) -> None:
        for path in self._dormant.keys() - dormant.keys():
            self._dormant[path].is_awake = True
        self._dormant = dormant
        self._omissions = Omissions(
            {path: Entry(Kind.OPAQUE, contents.value, contents.length) for path, contents in dormant.items()},
            {
                id(entry.value): (path, inner)
                for path, contents in dormant.items()
                for inner, entry in contents.table.entries.items()
                if entry.kind is not Kind.ALIAS and type(entry.value) not in SCALARS
            },
        )

    def _review_candidates(self) -> None:
        due = {path: contents for path, (contents, at) in self._candidates.items() if self._steps >= at + QUIET_STEPS}
        changing = self._changing(due)
        quiet = {}
        for path, contents in due.items():
            del self._candidates[path]
            if path in changing or len(contents.value) != contents.length or contents.has_changed():
                self._excluded[path] = id(contents.value)
            else:
                quiet[path] = contents
        if quiet:
            self._set_dormant(self._dormant | quiet)

    def _record_candidates(self, snapshot: QuickSnapshot) -> None:
        table = snapshot.table
        for path, (contents, _) in [*self._candidates.items()]:
            if path not in table.entries or table.entries[path].value is not contents.value:
                del self._candidates[path]
        long = {
            path
            for path in table.long
            if path in table.entries and self._excluded.get(path) != table.ids[path] and _may_cost(table.entries[path])
        }
        outermost = {path for path in long if not _containers_of(path[:-1], long)}
        if not (new := outermost - self._candidates.keys()):
            return
        shared = _with_shared_objects(table, new)
        for path, part in _parts_of(table, new).items():
            if path not in shared and _qualifies(path, part):
                self._candidates[path] = _Contents(path, part, snapshot.saved_at(part.entries)), self._steps
            else:
                self._excluded[path] = table.ids[path]


class QuickSnapshot(Snapshot):
    """A snapshot that leaves out the contents of the `dormant` containers, as `omissions` describe them.

    If one of those containers turns out to be replaced or resized, the snapshot calls `wake` with its path. Once
    a container is awake, the snapshot includes its recorded contents, and so can find and undo changes to them.
    """

    def __init__(
        self,
        objects: ScriptObjects,
        omissions: Omissions,
        dormant: Mapping[Path, _Contents],
        wake: Callable[[Path], None],
    ) -> None:
        self.omissions = omissions
        self._wake = wake
        self._omitted: dict[Path, _Contents] = {}
        super().__init__(objects)
        self._omitted = {path: dormant[path] for path in self.table.omitted}
        replaced = dormant.keys() - self.table.omitted
        for path in replaced:
            wake(path)
        self._stop_omitting(replaced)

    def saved_at(self, paths: Collection[Path]) -> dict[Path, Saved]:
        """Return the backups of the mutable values at `paths`."""
        return {path: self._saved[path] for path in paths if path in self._saved}

    def include_woken(self) -> None:
        """Add the contents of the containers that have been replaced or resized, or have woken, since this snapshot."""
        if self._omitted:
            self._list()

    def _list(self, scopes: Mapping[str, Any] | None = None) -> Table:
        woken = {path: contents for path, contents in self._omitted.items() if contents.is_awake}
        self._stop_omitting(woken)
        table = self._objects.table(scopes=scopes, omissions=self.omissions)
        for path in self._omitted.keys() - table.omitted:
            self._wake(path)
            woken[path] = self._omitted[path]
        self._stop_omitting(woken)
        for contents in woken.values():
            self._include(contents, table)
        return table

    def _include(self, contents: _Contents, now: Table) -> None:
        """Add a container's `contents` to this snapshot. `now` is the current table.

        An edit was probably made before this snapshot, and must then not be undone or repeated. So an edited container
        is included as it is now.
        """
        part = contents.table
        saved = contents.saved
        if contents.is_edited:
            part = _parts_of(now, {contents.path})[contents.path]
            saved = self._backups_of(part.entries)
        del self.table.entries[contents.path]
        self.table.omitted.discard(contents.path)
        self.table.entries.update(part.entries)
        self.table.holders.update(part.holders)
        self._saved.update(saved)

    def _stop_omitting(self, paths: Collection[Path]) -> None:
        """List the containers at `paths` from now on, even if they regain their old length."""
        if paths:
            self._omitted = {path: contents for path, contents in self._omitted.items() if path not in paths}
            entries = {path: entry for path, entry in self.omissions.entries.items() if path not in paths}
            self.omissions = Omissions(entries, self.omissions.contents)


def _containers_of(path: Path, containers: Collection[Path]) -> list[Path]:
    """Return those of `containers` that are `path` itself or contain it."""
    return [path[:length] for length in range(2, len(path) + 1) if path[:length] in containers]


def _parts_of(table: Table, containers: Collection[Path]) -> dict[Path, Table]:
    """Return a table for each of `containers`, with its own entry and those of its contents."""
    parts: dict[Path, Table] = defaultdict(Table)
    for path, entry in table.entries.items():
        for container in _containers_of(path, containers):
            parts[container].entries[path] = entry
            if path in table.holders:
                parts[container].holders[path] = table.holders[path]
            if path in table.omitted:
                parts[container].omitted.add(path)
    return parts


def _with_shared_objects(table: Table, containers: Collection[Path]) -> set[Path]:
    """Return those of `containers` whose items have attributes or items that the script also reaches from elsewhere.

    Such an object, for example one that all items refer to, may be working state that merely happens to be listed in
    the container. Another name for an item itself does not count, because every loop over the container leaves one.
    """
    return {
        container
        for path, entry in table.entries.items()
        if entry.kind is Kind.ALIAS
        for container in _containers_of(entry.detail[:-2], containers)
        if path[: len(container)] != container
    }


def _may_cost(entry: Entry) -> bool:
    """Return whether a container may be costly to compare. Of a very long value, a snapshot records only the length."""
    return entry.kind is not Kind.VALUE or LARGE_ITEMS <= len(entry.value) <= COPIED_ITEMS


def _qualifies(path: Path, part: Table) -> bool:
    """Return whether the container at `path`, which `part` lists, is self-contained data and costly enough to compare.

    An object that is listed under a name outside the container would no longer be tracked once it has lost that name.
    """
    entries = part.entries.values()
    has_module = any(entry.detail == "module" for entry in entries)
    refers_outside = any(entry.kind is Kind.ALIAS and entry.detail[: len(path)] != path for entry in entries)
    is_costly = part.entries[path].kind is Kind.VALUE or len(entries) >= LARGE_ENTRIES
    return is_costly and not (part.omitted or has_module or refers_outside)


def _keys_and_items(holder: Any) -> list[Any]:
    """Return the items of a collection. For a mapping, return its keys and values in turn."""
    return [part for pair in [*holder.items()] for part in pair] if hasattr(holder, "items") else [*holder]


def _are_same(old: Sequence[Any], now: Sequence[Any]) -> bool:
    """Return whether two sequences have the same objects. Scalars may be equal copies."""
    if len(old) != len(now):
        return False
    return all(map(operator.is_, old, now)) or all(map(_is_same, old, now))


def _is_same(old: Any, now: Any) -> bool:
    return old is now or (type(old) is type(now) and type(old) in SCALARS and old == now)
