"""Warnings about in-memory logs (histories) of loggers, callbacks and models that orch cannot restore.

A history is a list or table that grows during training, such as a logger's list of losses. Often only the main worker
(rank 0) fills it, so it is lost when that worker dies. The main worker therefore stores the names of growing histories
with the job. Its replacement checks them after loading the training state, and warns about each one that still has its
initial length.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from orch_runtime.api.script_source import is_of_framework, package_of
from orch_runtime.api.training import AdapterSession
from orch_runtime.api.variables import ScriptObjects

DECISION = "#the history in "  # every resumed job inherits a decision whose name begins with "#"
DEPTH = 5  # of the attributes and items below a watched object
MOST_ITEMS = 64  # that are searched in each dictionary
EARLY_STEPS = 200  # this many first steps are each followed by a search
LATER_INTERVAL = 50  # steps between later searches


class LostHistories:
    """A detector of in-memory logs, such as a logger's list of losses, that are lost when rank 0 is replaced.

    It runs on the worker that acts as rank 0. `objects` lists the script's variables that orch restores. Logs among
    them are not lost, so they are ignored.
    """

    def __init__(self, session: AdapterSession, objects: ScriptObjects) -> None:
        self._session = session
        self._objects = objects
        self._owners: dict[str, Any] = {}  # by name, until a history is found in them
        self._restored: set[str] = set()  # the paths of the sequences that `objects` list
        self._packages: set[str] = set()  # whose objects are searched
        self._initial: dict[str, int] = {}  # the lengths before training
        self._searches = 0

    def watch(self, holders: Mapping[str, Any]) -> None:
        """Start watching objects that may collect a history in memory, such as a logger with a list of metrics.

        This records the lengths of their lists and pandas tables, so that growth can be detected later. Call it before
        the job's state is loaded. Each value of the mapping `holders` is an object or a list of objects, and its key is
        the name to show in warnings.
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
        for name, owner in self._owners.items():
            self._initial |= {path: len(sequence) for path, sequence in self._sequences(name, owner)}

    def check(self, *, is_end: bool) -> None:
        """Look for histories that the script collects in memory, such as lists of metrics, and warn if one was lost.

        A list that grows during training is recorded for the whole job. After a resume or the replacement of a worker,
        the first call warns if such a list lacks its earlier entries.

        Call this before each step.
        """
        self._searches += 1
        if not (is_end or self._searches <= EARLY_STEPS or self._searches % LATER_INTERVAL == 0):
            return
        step = self._session.steps_applied
        for name, owner in [*self._owners.items()]:
            grown = {path: value for path, value in self._sequences(name, owner) if self._has_grown(path, value)}
            if (known := self._session.decisions.get(DECISION + name)) is not None:
                del self._owners[name]
                if known["step"] <= step and known["path"] not in grown:
                    self._session.doubt(
                        f"{type(owner).__name__} lacks its entries from before a resume or a new main worker, such as "
                        f"those in {known['path']}, because orch cannot restore a history in that object: log to a "
                        f"file or a tracker, or use the job's curves"
                    )
            elif unlisted := self._unlisted(grown):
                del self._owners[name]
                self._session.decisions.record(DECISION + name, {"path": unlisted[0], "step": step})

    def _has_grown(self, path: str, sequence: Any) -> bool:
        return len(sequence) > self._initial.get(path, 0)

    def _unlisted(self, sequences: Mapping[str, Any]) -> list[str]:
        """Return the names of the in-memory logs that orch would not restore. `sequences` maps names to logs."""
        if sequences.keys() - self._restored:
            listed = {id(entry.value) for entry in self._objects.table().entries.values()}
            self._restored |= {path for path, sequence in sequences.items() if id(sequence) in listed}
        return [path for path in sequences if path not in self._restored]

    def _sequences(self, path: str, value: Any, depth: int = 0) -> Iterator[tuple[str, Any]]:
        """Search the object `value` recursively for lists, deques and pandas tables, and yield (name, object) pairs.

        `path` is the name of `value`. The yielded names extend it, as in ``logger.history['loss']``.
        """
        if isinstance(value, list | deque) or (package_of(type(value)) == "pandas" and hasattr(value, "iloc")):
            yield path, value
        elif depth == DEPTH:
            return
        elif isinstance(value, dict):
            for key, item in [*islice(dict.items(value), MOST_ITEMS)]:
                yield from self._sequences(f"{path}[{key!r}]", item, depth + 1)
        elif package_of(type(value)) in self._packages and not (depth and _has_other_state(value)):
            for name, item in [*getattr(value, "__dict__", {}).items()]:
                yield from self._sequences(f"{path}.{name}", item, depth + 1)


def _has_other_state(value: Any) -> bool:
    """Return whether `value` is a framework's module, trainer or data set, whose state orch handles elsewhere."""
    return any(map(is_of_framework, type(value).__mro__))
