"""The flat table of a script's variables, attributes and items, and the paths that name its entries."""

import functools
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from orch_runtime.worker.variables.variable_holders import SlottedAttributes

#: A scope's name, then attribute or variable names (str) and keys of items (a tuple of one key).
type Path = tuple[Any, ...]

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
COLLECTIONS = (list, tuple, set, frozenset, deque)
PLAIN = (*SCALARS, *COLLECTIONS, dict, Tensor, np.ndarray, np.generic, torch.dtype, torch.device)
LONG = 64  # items: a shorter container more likely holds the script's working objects, such as callbacks, than data

_DICTIONARIES: dict[str, Any] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "Counter": Counter,
    **{f"defaultdict({kind.__name__})": functools.partial(defaultdict, kind) for kind in (list, int, float, dict)},
}


class Kind(StrEnum):
    """The kind of value that a script's variable holds, which determines how orch tracks its changes."""

    VALUE = "value"  # plain data
    DICTIONARY = "dictionary"  # its items have entries of their own
    OBJECT = "object"  # its attributes have entries of their own
    ALIAS = "alias"  # the same object as an earlier entry
    OPAQUE = "opaque"


class Entry(NamedTuple):
    """One of the script's variables, attributes or items, with its value.

    If the value is a dictionary or an object, `detail` names its type. If the same object is already listed under
    another variable, `detail` is the path of that variable.
    """

    kind: Kind
    value: Any
    detail: Any = None


@dataclass(frozen=True, slots=True)
class Omissions:
    """The containers whose contents a listing of the script's variables leaves out.

    Attributes:
        entries: The entry that stands for each container. Its `detail` is the container's length. The contents are
            listed after all if the path leads to another object, or the length has changed.
        contents: The path of the container and the own path of each object inside, by `id()`.
    """

    entries: Mapping[Path, Entry] = field(default_factory=dict)
    contents: Mapping[int, tuple[Path, Path]] = field(default_factory=dict)


NO_OMISSIONS = Omissions()


@dataclass(slots=True)
class Table:
    """A flat listing of the script's variables, attributes and items at one moment.

    Its keys are paths, such as `("train()", "args", "lr")` for `args.lr` in the function `train`. `holders` maps an
    object's path to the container, such as its `__dict__`, through which its contents can be assigned.
    """

    entries: dict[Path, Entry] = field(default_factory=dict)
    holders: dict[Path, Any] = field(default_factory=dict)
    metrics: dict[Path, Any] = field(default_factory=dict)  # torchmetrics objects
    ids: dict[Path, int] = field(default_factory=dict)  # of the values that are not scalars
    weights: set[Path] = field(default_factory=set)  # the tensors of modules, which can only be written in place
    unlisted: dict[Path, Any] = field(default_factory=dict)  # in a complete table: functions, classes and data
    long: list[Path] = field(default_factory=list)  # the containers with at least `LONG` items
    omitted: set[Path] = field(default_factory=set)  # the containers whose contents are left out

    def has(self, path: Path) -> bool:
        """Return whether the script has a variable at `path`. Untracked values, such as functions, count too."""
        return path in self.entries or self.is_set(path)

    def is_set(self, path: Path) -> bool:
        """Return whether the variable, attribute or dictionary item at `path` has a value at present."""
        items = getattr(self.holders.get(path[:-1]), "items", None)
        return items is not None and key_of(path) in dict(items())

    def rebind(self, path: Path, value: Any) -> bool:
        """Assign `value` to the script's variable, attribute or item at `path`.

        Return False if the object that should contain it does not exist on this worker.
        """
        holder = self.holders.get(path[:-1])
        is_past_end = isinstance(holder, list) and key_of(path) >= len(holder)
        if holder is None or isinstance(holder, tuple) or is_past_end:
            return False
        holder[key_of(path)] = value
        if isinstance(value, dict):
            self.holders[path] = value
        self.entries[path] = Entry(Kind.VALUE, value)
        return True

    def unbind(self, path: Path) -> None:
        """Remove `path` from this listing, and delete the script's attribute or dictionary item that it names.

        If it names a local variable or a list item, only the listing changes.
        """
        if isinstance(holder := self.holders.get(path[:-1]), dict | SlottedAttributes):
            holder.pop(key_of(path), None)
        self.entries.pop(path, None)


@functools.cache
def is_plain(kind: type) -> bool:
    """Return whether a class is plain data, such as a number, a collection or a tensor."""
    return issubclass(kind, PLAIN)


def dictionary_type(value: dict[Any, Any]) -> str:
    """Return a name for a dictionary's type, such as "defaultdict(list)".

    From this name, :func:`new_dictionary` can create an empty dictionary of the same type.
    """
    factory = getattr(value, "default_factory", None)
    return type(value).__name__ + (f"({getattr(factory, '__name__', '')})" if factory else "")


def new_dictionary(name: str) -> dict[Any, Any] | None:
    """Return an empty dictionary of the named type, such as "defaultdict(list)", or None for an unknown name."""
    return _DICTIONARIES[name]() if name in _DICTIONARIES else None


def key_of(path: Path) -> Any:
    """Return the last element of a variable's `path` as an attribute name, a dictionary key or a list index."""
    return path[-1][0] if isinstance(path[-1], tuple) else path[-1]


def shown(path: Path) -> str:
    """Format a variable's path for messages, as in ``trainer.totals['loss']``, without its function or module."""
    return "".join(f"[{part[0]!r}]" if isinstance(part, tuple) else f".{part}" for part in path[1:]).lstrip(".")
