"""Preservation of shared references to tensors and collections inside a list or tuple that is sent to other workers.

For example, after ``averages = list(teacher.parameters())`` a script can update the teacher model through that list.
This would stop working on a worker that received a list of copies. So the sender also says which items the receiver
already has, and the receiver puts its own objects into the list.
"""

import copy
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from orch_runtime.worker.variables.object_changes import COPIED_ITEMS, NESTED_ITEMS, is_equal, overwrite
from orch_runtime.worker.variables.variable_table import SCALARS, Kind, Path, Table

MAX_DEPTH = 3
SAVED: Path = ("saved elsewhere",)  # in a link, for an item of which only a stand-in is sent

type Keys = tuple[Any, ...]  # the indices and keys that lead from a value to one of its items
#: For an item: its keys when training began, if it was there, and its own path in the table, if it has one.
type Links = dict[Keys, tuple[Keys | None, Path | None]]


class NestedItems:
    """A record of which tensors and arrays the script's lists and tuples held when training began.

    A list that is restored from a checkpoint or another worker contains copies. With this record, the copies can be
    replaced by this worker's own objects, such as its model's parameters.
    """

    def __init__(self, table: Table) -> None:
        self._initial = {
            path: {
                keys: weakref.ref(item) for keys, item in _nested(entry.value) if isinstance(item, Tensor | np.ndarray)
            }
            for path, entry in table.entries.items()
            if entry.kind is Kind.VALUE and type(entry.value) not in SCALARS
        }

    def links(self, path: Path, value: Any, paths: Mapping[int, Path]) -> Links:
        """Identify the items of a collection that the receiving worker already has, such as a model's parameters.

        The receiver can then use its own objects instead of copies. `value` is the collection, and `path` is its
        location among the script's variables. `paths` gives the locations of the script's other objects, by `id()`.
        """
        initial = {id(reference()): keys for keys, reference in self._initial.get(path, {}).items()}
        candidates = {keys: (initial.get(id(item)), paths.get(id(item))) for keys, item in _nested(value)}
        return {keys: link for keys, link in candidates.items() if any(link)}

    def originals(self, path: Path) -> dict[Keys, Any]:
        """Return the tensors and arrays that one of the script's collections held when training began.

        `path` locates the collection among the script's variables. The result maps each position in the collection to
        its object, or to None if that object has been freed.
        """
        return {keys: reference() for keys, reference in self._initial.get(path, {}).items()}


def without_saved(value: Any, own: Any, links: Links, is_saved: Callable[[Any], bool]) -> tuple[Any, Links]:
    """Return `value` and its `links` with stand-ins for the tensors that the state has anyway, such as the weights.

    `own` is the script's collection, of which `value` may be an earlier copy.
    """
    saved = {keys for keys, item in _nested(own) if keys in links and links[keys][0] is not None and is_saved(item)}
    holders = {keys[:length] for keys in saved for length in range(len(keys))}

    def replaced(item: Any, keys: Keys) -> Any:
        if keys in saved:
            return torch.empty(0)
        if keys not in holders:
            return item
        items = {key: replaced(inner, (*keys, key)) for key, inner in _items(item)}
        return _with_items(item if isinstance(item, tuple) else copy.copy(item), items)

    return replaced(value, ()), links | {keys: (links[keys][0], SAVED) for keys in saved}


def relink(table: Table, path: Path, links: Links, originals: Mapping[Any, Any]) -> None:
    """Make a collection received from another worker refer to this worker's own objects instead of to copies.

    For example, a restored list of parameters must hold those of the local model. `path` locates the collection.
    """

    def linked(value: Any, keys: Keys) -> Any:
        first, name = links.get(keys, (None, None))
        original = originals.get(first)
        if name == SAVED and original is not None:
            return original
        named = table.entries.get(name or ())
        if original is not None and (is_equal(original, value) or overwrite(original, value)):
            if name and named and named.value is not original and name not in table.weights:
                table.rebind(name, original)
            return original
        if named is not None:
            return named.value
        items = {key: new for key, item in _items(value) if (new := linked(item, (*keys, key))) is not item}
        return _with_items(value, items)

    if (entry := table.entries.get(path)) is not None and (whole := linked(entry.value, ())) is not entry.value:
        table.rebind(path, whole)


def _with_items(collection: Any, items: Mapping[Any, Any]) -> Any:
    """Set `items` in `collection` and return it, or return a new tuple that has them."""
    if items and isinstance(collection, tuple):
        return tuple.__new__(type(collection), (items.get(index, item) for index, item in enumerate(collection)))
    for key, item in items.items():
        collection[key] = item
    return collection


def _nested(value: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    for key, item in _items(value) if len(keys) < MAX_DEPTH else ():
        if not isinstance(item, tuple):
            yield (*keys, key), item
        yield from _nested(item, (*keys, key))


def _items(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the (key, item) pairs of a collection, leaving out scalar items.

    Return nothing for a very long collection, which is assumed to hold data and not references to shared objects.
    """
    if not isinstance(value, list | tuple | deque | dict) or len(value) > COPIED_ITEMS:
        return ()
    if not isinstance(value, dict) and len(value) > NESTED_ITEMS and type(value[-1]) in SCALARS:
        return ()
    items = [*value.items()] if isinstance(value, dict) else enumerate([*value])  # another thread may change it
    return [(key, item) for key, item in items if type(item) not in SCALARS]
