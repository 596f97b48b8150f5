"""The in-memory logs (histories) of a library's loggers, callbacks and models, as a part of the job's state.

A history is a list or table that only ever grows, such as a logger's list of losses. Often only the main worker
(rank 0) fills it, so only that worker's checkpoints have it. The main worker also records the names of growing
histories with the job. If its replacement gets another worker's state, the job returns to a checkpoint that has them.
"""

import importlib
import math
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

from orch_runtime.api.script_source import is_of_framework, package_of
from orch_runtime.api.training import AdapterSession
from orch_runtime.api.variables import ScriptObjects, can_send, detached

DECISION = "#the history in "  # every resumed job inherits a decision whose name begins with "#"
BUFFER = "#no history in "  # it withdraws a decision whose list has shrunk
DEPTH = 5  # of the attributes and items below a watched object
MOST_ITEMS = 64  # that are searched in each dictionary
EARLY_STEPS = 200  # this many first steps are each followed by a search
LATER_INTERVAL = 50  # steps between later searches
LOST = (
    "{names} lacks its entries from before a resume or a new main worker, because no checkpoint has them: log to a "
    "file or a tracker, or use the job's curves"
)

type Keys = tuple[Any, ...]  # a watched object's name, and then attributes (str) and items (a tuple of one key)


class Histories:
    """The main worker's keeper of the histories outside the script's `objects`, which orch restores anyway."""

    changes_in_passes = False
    may_differ = True

    def __init__(self, session: AdapterSession, objects: ScriptObjects) -> None:
        self._session = session
        self._objects = objects
        self._owners: dict[str, Any] = {}
        self._lengths: dict[Keys, int] = {}  # at the latest search
        self._buffers: set[Keys] = set()  # the sequences that have shrunk, such as rows that wait to be sent
        self._listed: set[Keys] = set()  # the sequences that `objects` have
        self._packages: set[str] = set()  # whose objects are searched
        self._initial: dict[Keys, int] = {}  # the lengths before training
        self._searches = 0
        self._has_gap = False  # this worker has come later, and has not received a main worker's histories
        self._may_return = False  # a state has been loaded
        self._unsaved: list[str] = []  # the histories that the loaded state could not hold

    def watch(self, holders: Mapping[str, Any]) -> None:
        """Start watching objects that may collect a history. Call this before the job's state is loaded.

        Each value of `holders` is an object or a list of objects, and its key is the name to show in messages.
        """
        if not self._session.is_main:
            return
        for name, holder in holders.items():
            if isinstance(holder, list):
                self._owners |= {f"{name}[{index}]": item for index, item in enumerate(holder)}
            else:
                self._owners[name] = holder
        self._owners = {name: owner for name, owner in self._owners.items() if not is_of_framework(type(owner))}
        self._packages = {package_of(type(owner)) for owner in self._owners.values()}
        self._has_gap = self._session.comes_later
        for name, owner in self._owners.items():
            self._initial |= {keys: len(sequence) for keys, sequence in self._sequences((name,), owner)}

    def search(self, *, is_end: bool) -> None:
        """Record for the whole job which of the watched objects have a history. Call this before each step."""
        self._searches += 1
        if not (is_end or self._searches <= EARLY_STEPS or self._searches % LATER_INTERVAL == 0):
            return
        lengths = {
            keys: len(value) for name, owner in self._owners.items() for keys, value in self._sequences((name,), owner)
        }
        self._buffers |= {keys for keys, length in self._lengths.items() if lengths.get(keys, 0) < length}
        self._lengths = lengths
        decisions = self._session.decisions
        for name in self._owners:
            decision, known = self._recorded(name)
            if known is not None and known["path"] in map(_shown, self._buffers):
                decisions.record(BUFFER + known["path"], True)
                decision, known = self._recorded(name)
            if known is None and (grown := self._grown(name)):
                found = {"path": _shown(next(iter(grown))), "step": self._session.steps_applied, "is_saved": True}
                decisions.record(decision, found)

    def _recorded(self, name: str) -> tuple[str, Any]:
        """Return the name and value of the first decision about the watched object `name` that is not withdrawn."""
        decisions = self._session.decisions
        decision = DECISION + name
        while (known := decisions.get(decision)) is not None and decisions.get(BUFFER + known["path"]):
            decision += "+"  # a decision cannot be changed
        return decision, known

    def has_history(self, owner: object) -> bool:
        """Return whether `owner` has a history. It is set back with the job, and so needs the repeated log calls."""
        names = (name for name, watched in self._owners.items() if watched is owner)
        return any("is_saved" in (self._recorded(name)[1] or ()) for name in names)

    def recover(self, return_to_checkpoint: Callable[[str], None]) -> None:
        """Get back the histories that the loaded state lacks from a checkpoint, or let the job fail at its end."""
        if not (self._has_gap or self._unsaved):
            return
        lost, self._unsaved = self._unsaved, []
        if self._has_gap:
            self._has_gap = False
            recorded = filter(None, (self._recorded(name)[1] for name in self._owners))
            missing = [known for known in recorded if known["step"] <= self._session.steps_applied]
            if of_old_release := [known["path"] for known in missing if "is_saved" not in known]:
                self._session.doubt(LOST.format(names=", ".join(of_old_release)))
            lost = [known["path"] for known in missing if "is_saved" in known]
            if lost and self._may_return:
                print(f"orch: only the last main worker had {', '.join(lost)}", file=sys.stderr, flush=True)
                return_to_checkpoint(", ".join(lost))
                return
        if lost:
            self._session.decisions.fail_at_end(LOST.format(names=", ".join(lost)))

    def state_dict(self) -> dict[str, Any]:
        if not self._session.is_main or self._has_gap:
            return {"saved": None}  # an empty state would not be loaded
        grown = {
            keys: value if isinstance(value, list | deque) else _table_data(value)
            for name in self._owners
            for keys, value in self._grown(name).items()
        }
        saved = {keys: detached(value) for keys, value in grown.items() if can_send([keys, value], math.inf)}
        return {"saved": saved, "unsaved": [*self._unsaved, *(_shown(keys) for keys in grown if keys not in saved)]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._may_return = True
        if not self._has_gap or state["saved"] is None:
            return
        self._has_gap = False
        self._unsaved = [*state["unsaved"]]
        for keys, value in state["saved"].items():
            is_watched = keys[0] in self._owners  # the user may have removed it before a resume
            if is_watched and not _put(self._owners[keys[0]], keys[1:], detached(value)):
                self._unsaved.append(_shown(keys))

    def _grown(self, name: str) -> dict[Keys, Any]:
        """Return the sequences in the watched object `name` that have grown, unless the script's objects have them."""
        sequences = self._sequences((name,), self._owners[name])
        grown = {keys: value for keys, value in sequences if len(value) > self._initial.get(keys, 0)}
        self._buffers |= {keys for keys in grown if self._session.decisions.get(BUFFER + _shown(keys))}
        grown = {keys: value for keys, value in grown.items() if keys not in self._buffers}
        if grown.keys() - self._listed:
            listed = {id(entry.value) for entry in self._objects.table().entries.values()}
            self._listed |= {keys for keys, value in grown.items() if id(value) in listed}
        return {keys: value for keys, value in grown.items() if keys not in self._listed}

    def _sequences(self, keys: Keys, value: Any) -> Iterator[tuple[Keys, Any]]:
        """Search `value`, which is at `keys`, recursively for lists, deques and pandas tables."""
        if isinstance(value, list | deque) or (package_of(type(value)) == "pandas" and hasattr(value, "iloc")):
            yield keys, value
        elif len(keys) > DEPTH:
            return
        elif isinstance(value, dict):
            for key, item in [*islice(dict.items(value), MOST_ITEMS)]:
                yield from self._sequences((*keys, (key,)), item)
        elif package_of(type(value)) in self._packages and not (keys[1:] and _has_other_state(value)):
            for name, item in [*getattr(value, "__dict__", {}).items()]:
                yield from self._sequences((*keys, name), item)


def _has_other_state(value: Any) -> bool:
    """Return whether `value` is a framework's module, trainer or data set, whose state orch handles elsewhere."""
    return any(map(is_of_framework, type(value).__mro__))


def _shown(keys: Keys) -> str:
    return ".".join(str(_plain(key)) for key in keys)


def _plain(key: Any) -> Any:
    return key[0] if isinstance(key, tuple) else key


def _table_data(table: Any) -> Any:
    """Return a pandas DataFrame as a dictionary. A Series is returned as it is, and so counts as unsaved."""
    return table.to_dict("tight") if table.ndim == 2 else table


def _put(owner: Any, keys: Keys, saved: Any) -> bool:
    """Give the history at `keys` below `owner` the `saved` entries, and return whether that was possible.

    This creates missing dictionaries, but no object that the library would create later.
    """
    value = owner
    for depth, key in enumerate(keys, 1):
        holder = value if isinstance(key, tuple) else getattr(value, "__dict__", None)
        if not isinstance(holder, dict):
            return False
        name = _plain(key)
        if depth < len(keys):
            value = holder[name] if getattr(holder, "default_factory", None) else holder.get(name)
            if value is None and all(isinstance(later, tuple) for later in keys[depth:]):
                value = holder[name] = defaultdict(list)
        elif isinstance(saved, dict):
            holder[name] = importlib.import_module("pandas").DataFrame.from_dict(saved, orient="tight")
        elif isinstance(present := holder.get(name), list | deque):
            present.clear()
            present.extend(saved)
        else:
            holder[name] = saved
    return True
