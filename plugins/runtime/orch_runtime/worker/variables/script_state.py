"""Saving and restoring of a script's own variables, for replacement workers and checkpoints.

The models and optimizers that were given to ``run.prepare`` are saved elsewhere.

The user does not have to declare these variables. Everything that has changed since training began is saved, such as
counters, totals, the best score or a moving average of the model. That is enough because a new worker runs the same
script up to the start of training, and so has all unchanged values.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from types import FrameType
from typing import Any

import numpy as np
from torch import Tensor, nn

from orch_runtime.worker.state.prepared import EarlierPart
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.dormant_containers import DormantContainers, QuickSnapshot
from orch_runtime.worker.variables.mapped_files import is_in_file
from orch_runtime.worker.variables.nested_items import NestedItems, relink, without_saved
from orch_runtime.worker.variables.object_changes import (
    BIND,
    COPIED_BYTES,
    OVERWRITE,
    REMOVE,
    UNSENDABLE,
    Changes,
    Snapshot,
    checksum,
)
from orch_runtime.worker.variables.script_variables import MANY, ScriptObjects, scopes_of
from orch_runtime.worker.variables.variable_table import COLLECTIONS, SCALARS, Entry, Kind, Path, Table, shown

TEMPORARY_BYTES = 64 << 10  # the last loss is worth sending, the last logits are not
NEW_VARIABLE_BYTES = 64 << 20  # for each value in a variable that did not exist when training began
NAMED = 5  # paths in a message


class ScriptState:
    """The changes that the script has made to its own variables and objects since training began.

    This object is registered with ``run.keep``, so the changes are included in checkpoints and sent to new workers.
    `warn` is called if a step has missed a change: see :mod:`.dormant_containers`.
    """

    changes_in_passes = False  # it is read only when a state is sent or written
    may_differ = True  # scripts also store timestamps

    def __init__(self, objects: ScriptObjects, warn: Callable[[str], None] = lambda _: None) -> None:
        self._objects = objects
        self.dormant = DormantContainers(objects, warn)
        self._initial: dict[Path, tuple[Any, int]] = {}  # a fingerprint, and the id of the value
        self._set_up: dict[Path, Any] = {}  # fingerprints of what was created since, when the present loop began
        self._holds = 0
        self._held: QuickSnapshot | None = None
        self._failed: list[Path] = []  # the changes that the latest load could not apply
        self._lost: list[Path] = []  # those of them that have left an old value
        self._small: dict[Path, Any] = {}  # initial values, for when a second state undoes what the first one has set
        self._loaded: set[Path] = set()
        self._nested = NestedItems(Table())
        self._arrived: Mapping[str, Any] | None = None  # until the next step begins
        self.has_begun_loop = False
        self.skips_iterators = False  # in warnings, because the adapter restores or names them

    def begin(self) -> None:
        """Record the initial values of the script's objects, against which later changes are found."""
        table = self._objects.table(complete=True)
        entries = table.entries
        self._nested = NestedItems(table)
        self._objects.initial_ids = table.ids
        self._initial = {path: (self._fingerprint(entry), id(entry.value)) for path, entry in entries.items()}
        self._small = {
            path: object_changes.detached(entry.value) for path, entry in entries.items() if _is_small(entry)
        }

    def _fingerprint(self, entry: Entry) -> Any:
        return fingerprint_of(entry, self._objects.filter.is_prepared)

    def backdate(self, earlier: Mapping[Path, Any], now: Mapping[Path, Any]) -> None:
        """Mark variables that changed before tracking began, so that they are saved like those that training changes.

        `earlier` and `now` map each variable's path to a fingerprint of its value, at an earlier moment and at present.
        A variable is marked if its two fingerprints differ.
        """
        for path in [path for path in self._initial if earlier.get(path) != now.get(path)]:
            self._small.pop(path, None)
            if path in earlier:
                self._initial[path] = earlier[path], self._initial[path][1]
            else:
                del self._initial[path]
                self._objects.initial_ids.pop(path, None)

    def begin_loop(self) -> None:
        """Record the variables that the script has created between the start of training and an epoch's first batch.

        A new worker runs that code too, and its values may rightly differ, as in
        ``writer = SummaryWriter() if is_main else None``. So it keeps its own values, except for variables that the
        loop over the batches changes later.
        """
        self.end_loop()
        table = self._objects.table()
        self._held = None
        entries = table.entries
        self._set_up = {path: self._fingerprint(entry) for path, entry in entries.items() if path not in self._initial}
        self._objects.loop_ids = table.ids
        self.has_begun_loop = True

    def end_loop(self) -> None:
        """Track all containers again, so that the code between two loops may change them without a warning."""
        self.dormant.compare()
        self.dormant.forget()

    def existed(self, path: Path) -> bool:
        """Return whether the script's variable or attribute at `path` existed when training began."""
        return path in self._initial

    def is_original(self, path: Path, value: object) -> bool:
        """Return whether `value` is the very object that the script's variable at `path` held when training began."""
        return path in self._initial and self._initial[path][1] == id(value)

    def hold(self) -> Snapshot:
        """Take a snapshot of the script's variables at the start of a step, and return it.

        Until :meth:`release` is called, `state_dict` reads this snapshot instead of the current values. A worker that
        joins during the step needs these older values, because it runs the step from its beginning.
        """
        self._held = self.dormant.begin_step()
        self._holds += 1
        self._arrived = None
        return self._held

    @property
    def hold_number(self) -> int | None:
        """A number that identifies the snapshot of :meth:`hold`, or None if no snapshot is held."""
        return None if self._held is None else self._holds

    def release(self) -> None:
        self._held = None

    def state_dict(self) -> dict[str, Any]:
        self.dormant.compare()
        entries = self._entries()
        held = self._held
        changes: Changes = {path: (REMOVE, None) for path in self._initial if path not in entries and len(path) > 2}
        paths = {id(entry.value): path for path, entry in entries.items() if entry.kind is not Kind.ALIAS}
        moved = {  # names that were rebound, while another original name still refers to their old object
            path
            for path, identity in self._objects.initial_ids.items()
            if self._objects.initial_ids.get(paths.get(identity, ())) == identity
            and not isinstance(entries[paths[identity]].value, tuple)
            and (path not in entries or id(entries[path].value) != identity)
        }
        defaults = []
        links = {}
        for path, original in entries.items():
            is_moved = moved and any(path[:length] in moved for length in range(2, len(path) + 1))
            fingerprint, identity = (None, 0) if is_moved else self._initial.get(path, (None, 0))
            entry = original
            if held is not None and entry.kind is Kind.VALUE and held.table.entries.get(path) is entry:
                entry = entry._replace(value=held.before(path))
            if self._is_left_out(path, entry) or (present := self._fingerprint(entry)) == fingerprint:
                continue
            defaults += [path] if self._set_up.get(path) == present else []
            operation, value = object_changes.change_to(entry)
            if not object_changes.can_send(value, self._limit(path)):
                operation = UNSENDABLE
                value = None
            if operation == BIND and (item_links := self._nested.links(path, original.value, paths)):
                value, links[path] = without_saved(value, original.value, item_links, self._objects.filter.is_prepared)
            changes[path] = OVERWRITE if operation == BIND and id(original.value) == identity else operation, value
        return {"changes": changes, "defaults": defaults, "moved": sorted(moved, key=str), "links": links}

    def _is_left_out(self, path: Path, entry: Entry) -> bool:
        """Return whether a variable is no part of the state even if it has changed. A subclass may have such ones."""
        return False

    def _entries(self) -> dict[Path, Entry]:
        """Return a dictionary of all the script's variables and their attributes, keyed by their locations.

        While a step is running, variables that it may have changed are taken from the snapshot made at its start.
        """
        entries = self._objects.table(complete=True).entries
        if self._held is None:
            return entries
        self._held.include_woken()
        watched = self._objects.table(omissions=self._held.omissions)
        held = {path: entry for path, entry in self._held.table.entries.items() if path not in watched.omitted}
        always = {
            path: entry for path, entry in entries.items() if path not in watched.entries or path in watched.omitted
        }
        weights = {
            id(entry.value): path for path, entry in always.items() if entry.kind is Kind.VALUE and len(path) > 2
        }
        return always | {
            path: Entry(Kind.ALIAS, entry.value, weights[id(entry.value)])
            if isinstance(entry.value, nn.Parameter) and id(entry.value) in weights
            else entry
            for path, entry in held.items()
        }

    def _limit(self, path: Path) -> float:
        if path[:2] in self._objects.temporaries:
            return TEMPORARY_BYTES
        return float("inf") if path[:2] in self._initial else NEW_VARIABLE_BYTES

    def load_again(self) -> None:
        """Restore the script's variables once more from the state that this worker has just loaded, if there is one.

        Code that runs between loading and the first batch, such as ``total = 0``, may have overwritten them.
        """
        if self._arrived is not None:
            self.load_state_dict(self._arrived)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._arrived = state
        self._held = None
        self.dormant.forget()
        table = self._objects.table(complete=True, moved={*state.get("moved", ())})
        kept_paths = {path for path in state["defaults"] if table.has(path)}
        touched = (self._loaded | self._objects.changing) & self._small.keys()
        wanted = {path: (OVERWRITE, self._small[path]) for path in touched} | state["changes"]
        self._loaded |= wanted.keys()
        originals = {path: self._nested.originals(path) for path in state.get("links", ()) if path not in kept_paths}
        lost = object_changes.apply(table, {path: change for path, change in wanted.items() if path not in kept_paths})
        for path, items in originals.items():
            relink(table, path, state["links"][path], items)
        if self.skips_iterators:
            iterators = {path for path, entry in table.entries.items() if isinstance(entry.value, Iterator)}
            lost = [path for path in lost if path not in iterators]
        self._failed = lost
        # Reading a variable that was never set fails by itself. Only stale values need a message.
        self._lost = [path for path in lost if path[:2] in self._initial and path[:2] not in self._objects.temporaries]

    def report_losses(self, warn: Callable[[str], None]) -> None:
        """Warn about the variables that the most recent `load_state_dict` could not restore."""
        lost, self._lost = self._lost, []
        if outermost := [path for path in lost if path[:-1] not in lost]:
            warn(
                f"{listed(outermost)} changed during training, but cannot be sent to a new worker or stored in a "
                f"checkpoint, and begins anew here: keep it as numbers, tensors, lists or dicts, or create the object "
                f"before training"
            )


class EarlierState:
    """A reader for the script variables in checkpoints that an old version of orch (commit 566e0ff) wrote.

    It passes the saved dictionary to the function `load`. It saves nothing, because :class:`ScriptState` now does that.
    """

    def __init__(self, load: Callable[[Mapping[str, Any]], None]) -> None:
        self._load = load

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._load(state)


class EarlierVariables(EarlierPart):
    """A reader for the variables that earlier releases stored under the names that were given to ``run.keep``.

    It saves nothing, because :class:`ScriptState` now finds these variables.
    """

    name = "variables"  # in states

    def __init__(self, objects: ScriptObjects) -> None:
        self._objects = objects

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        scopes = [*self._objects.scopes.values()]
        for name in filter(str.isidentifier, state):
            owners = [scope for scope in scopes if name in dict(scope.items())]
            for scope in owners or scopes[:1]:
                scope[name] = state[name]


def listed(paths: Collection[Path]) -> str:
    """Format the first few `paths` as a comma-separated list of variable names, for a message."""
    names = [*dict.fromkeys(map(shown, paths))]
    return ", ".join(names[:NAMED]) + (f" (and {len(names) - NAMED} more)" if len(names) > NAMED else "")


def fingerprints(frame: FrameType) -> dict[Path, Any]:
    """Return a dictionary with a fingerprint of each script variable, for detecting later which have changed.

    It covers the local and global variables of the stack frame `frame` and of its callers.
    """
    objects = ScriptObjects(scopes_of(frame))
    objects.lists_unprepared = True
    return {path: fingerprint_of(entry) for path, entry in objects.table().entries.items()}


def _is_small(entry: Entry) -> bool:
    is_long = isinstance(entry.value, (*COLLECTIONS, dict)) and len(entry.value) > object_changes.NESTED_ITEMS
    return entry.kind is Kind.VALUE and not is_long and object_changes.can_send(entry.value, TEMPORARY_BYTES)


def fingerprint_of(entry: Entry, is_saved: Callable[[Any], bool] = lambda _: False) -> Any:
    """Return a value that changes with `entry`. The tensors that `is_saved` accepts count only by their identity."""
    if entry.kind is Kind.VALUE:
        return _summary(is_saved, entry.value)
    return entry.kind, id(entry.value) if entry.kind is Kind.OPAQUE else entry.detail


def _summary(is_saved: Callable[[Any], bool], value: Any) -> Any:
    """Return a fingerprint of a number, tensor, array or collection. A large value is read only in part."""
    if isinstance(value, Tensor) and is_saved(value):  # as in a list of the trained parameters
        return id(value)
    if isinstance(value, Tensor | np.ndarray) and is_in_file(value):
        return value.shape
    if isinstance(value, Tensor):  # a change through `.data` does not count as a version
        return value.shape, object_changes.version_of(value), checksum(value, sampled=value.numel() > COPIED_BYTES)
    if isinstance(value, np.ndarray):
        return value.shape, checksum(value, sampled=isinstance(value, np.memmap) or value.nbytes > 64 << 20)
    if isinstance(value, list | tuple | deque | dict):
        return len(value), hash(tuple(map(partial(_summary, is_saved), _some_items(value))))
    if isinstance(value, set | frozenset):
        return len(value), hash(frozenset(value))
    return repr(value) if type(value) in SCALARS or isinstance(value, np.generic) else id(value)


def _some_items(collection: Collection[Any]) -> list[Any]:
    """Return a copy of a collection's items, or of those at both ends if reading all would take long."""
    items: Any = collection.values() if isinstance(collection, dict) else collection
    # `chain` puts off the iteration until the list is filled, so that no thread can change the collection in between.
    first = [*islice(chain(items), 16)]
    is_flat = len(items) <= MANY * MANY and all(type(item) in (int, float) for item in first[:3])
    if is_flat or len(items) <= MANY:
        return [*items]
    return [*first, *islice(chain.from_iterable(map(reversed, [items])), 16)]
