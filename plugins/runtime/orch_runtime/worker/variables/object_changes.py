"""Detection of changes to the script's objects, so that they can be undone or applied on other workers."""

import copy
import math
import operator
import zlib
from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.packing import Packer, copied
from orch_runtime.worker.variables.script_variables import ScriptObjects
from orch_runtime.worker.variables.variable_table import COLLECTIONS, SCALARS, Entry, Kind, Path, Table, new_dictionary

#: By path: one of the operations below, and its value.
type Changes = dict[Path, tuple[str, Any]]

BIND = "bind"
OVERWRITE = "overwrite"
APPEND = "append"
REMOVE = "remove"
DICTIONARY = "dictionary"
ALIAS = "alias"
UNSENDABLE = "unsendable"
LISTS = "defaultdict(list)"  # a missing item of it is an empty list

SENT_BYTES = 16 << 20  # the limit for one value that a pass produces
COPIED_BYTES = 1 << 20  # a larger tensor or array is copied only once a pass is known to change it
COPIED_ITEMS = 10_000  # the same for a collection; of a larger one only the length is compared
NESTED_ITEMS = 32  # up to this length, the items of a collection are compared by content
SAMPLED = 4096  # elements of a large array or tensor that are compared

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes
_MUTABLE = (Tensor, np.ndarray, list, tuple, set, deque, dict)


class Saved:
    """A reference to a mutable value with a backup of its contents, used to detect and undo in-place changes.

    Writing through a tensor's `.data` or `.numpy()` does not raise its version, so its bits are compared, too.
    """

    __slots__ = ("_copy", "_data", "_mark", "_nested", "_sample", "value")

    def __init__(self, value: Any, copied_bytes: float) -> None:
        self.value = value
        self._copy: Any = None
        self._nested: list[Saved] = []
        if isinstance(value, Tensor | np.ndarray):
            if _bytes_in(value) <= copied_bytes:
                self._copy = value.detach().clone() if isinstance(value, Tensor) else value.copy()
        elif isinstance(value, _MUTABLE):
            if len(value) <= COPIED_ITEMS or (copied_bytes > COPIED_BYTES and not isinstance(value, list)):
                self._copy = {**value} if isinstance(value, dict) else copy.copy(value)
            if len(value) <= NESTED_ITEMS:
                self._nested = [Saved(item, copied_bytes) for item in _items(value) if isinstance(item, _MUTABLE)]
        self._data = value.detach() if is_dense(value) else None  # keeps the memory if `.data` is assigned
        self._remember()

    def _remember(self) -> None:
        self._mark = self._marked()
        self._sample = _sample_bits(self._data) if self._data is not None and self._copy is None else None

    @property
    def can_restore(self) -> bool:
        """Whether a change in place can be undone. Without a copy, only appending to a list can."""
        return self._copy is not None or isinstance(self.value, list)

    def _has_other_data(self) -> bool:
        """Return whether the script has replaced the tensor's memory with ``tensor.data = ...`` since the backup."""
        return self._data is not None and _layout(self.value) != _layout(self._data)

    def _has_other_bits(self) -> bool:
        if self._data is None:
            return False
        if self._sample is not None:
            return not torch.equal(_sample_bits(self._data), self._sample)
        return not torch.equal(bits_of(self._data), bits_of(self._copy))

    def _marked(self) -> Any:
        value = self.value
        if isinstance(value, Tensor):
            return version_of(value)
        if isinstance(value, np.ndarray):
            return checksum(value, sampled=self._copy is None)
        return len(value) if isinstance(value, _MUTABLE) else None

    @property
    def is_intact(self) -> bool:
        if self._marked() != self._mark or not all(item.is_intact for item in self._nested):
            return False
        if self._has_other_data() or self._has_other_bits():
            return False
        if self._copy is None or isinstance(self.value, Tensor | np.ndarray):
            return True
        return _has_same_items(self.value, self._copy)

    @property
    def before(self) -> Any:
        """The value as it was when this backup was made.

        A very large value is not copied, so in that case the result may include later in-place changes.
        """
        if self.is_intact:
            return self.value
        if self._copy is None:
            return self.value[: self._mark] if isinstance(self.value, list) else self.value
        if not self._nested or isinstance(self._copy, set):
            return self._copy
        earlier = {id(item.value): item.before for item in self._nested}
        if isinstance(self._copy, dict):
            return {key: earlier.get(id(item), item) for key, item in self._copy.items()}
        items = [earlier.get(id(item), item) for item in self._copy]
        return deque(items, self._copy.maxlen) if isinstance(self._copy, deque) else type(self._copy)(items)

    def appended_in(self, now: Any) -> list[Any] | None:
        """Compare the list or deque `now` with this backup, and return the items that have been appended since.

        Return None if nothing was appended, or if it has changed in any other way.
        """
        old = self._copy
        if not isinstance(now, list | deque) or type(now) is not type(self.value):
            return None
        if not all(item.is_intact for item in self._nested):
            return None
        if old is None:
            has_grown = now is self.value and len(now) > self._mark
            return (now if isinstance(now, list) else _items(now))[self._mark :] if has_grown else None
        is_full = isinstance(now, deque) and len(now) == now.maxlen
        items = _items(now)
        for dropped in range(len(old) if is_full else 1):
            kept = len(old) - dropped
            if len(items) > kept and all(map(is_equal, islice(old, dropped, None), items)):
                return items[kept:]
        return None

    def restore(self) -> None:
        if self.is_intact:
            return
        for item in self._nested:
            item.restore()
        if self._has_other_data():
            self.value.data = self._data
        if self._copy is not None:
            overwrite(self.value, self._copy)
        elif isinstance(self.value, list):
            del self.value[self._mark :]
        self._remember()


class Snapshot:
    """A snapshot of the script's variables, with which later changes can be found and undone.

    Undoing an in-place change to a tensor or array requires a copy. To save memory, one that is larger than
    `copied_bytes` is copied only if the script is already known to change it.
    """

    def __init__(self, objects: ScriptObjects, copied_bytes: int = COPIED_BYTES) -> None:
        self._objects = objects
        self.table = self._list()
        self._replaced: list[Path] = []  # objects and dictionaries in whose place there is another of the same type
        self._copied_bytes = copied_bytes
        self._saved = self._backups_of(self.table.entries)

    def _backups_of(self, entries: Mapping[Path, Entry]) -> dict[Path, Saved]:
        changing = self._objects.changing
        return {
            path: Saved(entry.value, math.inf if path in changing else self._copied_bytes)
            for path, entry in entries.items()
            if entry.kind is Kind.VALUE and type(entry.value) not in SCALARS
        }

    def _list(self, scopes: Mapping[str, Any] | None = None) -> Table:
        return self._objects.table(scopes=scopes)

    def can_restore(self, path: Path) -> bool:
        """Return whether :meth:`restore` can undo a change inside the value at `path`."""
        return path not in self._saved or self._saved[path].can_restore

    def before(self, path: Path) -> Any:
        """Return the value that the script's variable at `path` had when the snapshot was taken.

        Only data such as numbers, lists and tensors is recorded. For other objects and unknown variables, return None.
        """
        if path in self._saved:
            return self._saved[path].before
        entry = self.table.entries.get(path)
        return entry.value if entry is not None and entry.kind is Kind.VALUE else None

    def changes(self, scopes: Mapping[str, Any] | None = None, *, copies: bool = True) -> Changes:
        """Return what has changed since the snapshot, with copies of the new values.

        Args:
            scopes: Namespaces to read instead of the script's namespaces of the same names. Pass them if the script's
                code has run on copies of its variables.
            copies: If false, the result has the script's own values, which :meth:`restore` may overwrite.
        """
        self._replaced = []
        now = self._list(scopes).entries
        old = self.table.entries
        found: Changes = {path: (REMOVE, None) for path in old if path not in now and len(path) > 2}
        for path, entry in now.items():
            if (earlier := old.get(path)) is entry:  # only the entries of unchanged scalars are shared by tables
                continue
            if (change := self._change(path, earlier, entry)) is not None:
                found[path] = change[0], detached(change[1]) if copies else change[1]
                if path not in old and type(entry.value) is list and now.get(path[:-1], entry).detail == LISTS:
                    found[path] = APPEND, found[path][1]
            elif entry.kind is not Kind.VALUE and entry.value is not old[path].value:
                self._replaced.append(path)
        return found

    def _change(self, path: Path, old: Entry | None, new: Entry) -> tuple[str, Any] | None:
        if old is None or old.kind is not new.kind:
            return change_to(new)
        if new.kind is not Kind.VALUE:
            is_same = old.value is new.value if new.kind is Kind.OPAQUE else old.detail == new.detail
            return None if is_same else change_to(new)
        saved = self._saved.get(path)
        if saved is None:
            return None if is_equal(old.value, new.value) else (BIND, new.value)
        if old.value is new.value and saved.is_intact:
            return None
        if (items := saved.appended_in(new.value)) is not None:
            return APPEND, items
        if isinstance(new.value, list | deque) and old.value is not new.value and is_equal(saved.before, new.value):
            return None  # an unchanged copy
        return (OVERWRITE if old.value is new.value else BIND), new.value

    def restore(self, paths: Iterable[Path]) -> None:
        """Reset the script's variables at `paths` to the values that they had when the snapshot was taken."""
        table = self.table
        for path in (*paths, *self._replaced):
            if (entry := table.entries.get(path)) is None:
                table.unbind(path)
                continue
            if path in self._saved:
                self._saved[path].restore()
            elif entry.kind is Kind.OBJECT and isinstance(entry.value, list):
                self._restore_items(path, entry)
            table.rebind(path, entry.value)
            table.entries[path] = entry

    def _restore_items(self, path: Path, entry: Entry) -> None:
        """Give a list of objects its earlier items, of which the listing has an entry each."""
        length = int(entry.detail.rpartition(" ")[2])
        items = [self.table.entries.get((*path, (index,))) for index in range(length)]
        if all(items):
            entry.value[:] = [item.value for item in items if item]
        else:  # items such as functions have no entry
            del entry.value[length:]


def change_to(entry: Entry) -> tuple[str, Any]:
    """Return an (operation, argument) pair that tells another worker how to recreate the script variable `entry`.

    The operation assigns a value, creates a dictionary, or refers to another variable. If none of these can recreate
    the variable, the operation is `UNSENDABLE`.
    """
    match entry.kind:
        case Kind.VALUE:
            return BIND, entry.value
        case Kind.DICTIONARY:
            return DICTIONARY, entry.detail
        case Kind.ALIAS:
            return ALIAS, entry.detail
    return UNSENDABLE, entry.detail


def sendable(changes: Changes, limit_bytes: float) -> Changes:
    """Return `changes` with the marker UNSENDABLE in place of each value that cannot be sent to other workers.

    Those are the values that are not plain data or exceed `limit_bytes`.
    """
    return {
        path: change if can_send(change[1], limit_bytes) else (UNSENDABLE, None) for path, change in changes.items()
    }


def can_send(value: Any, limit_bytes: float) -> bool:
    return type(value) in SCALARS or ((size := size_of(value)) is not None and size <= limit_bytes)


def size_of(value: Any) -> int | None:
    """Return the bytes of the tensors and arrays in `value`, or None if it cannot be sent."""
    if type(value) in SCALARS:
        return 0
    packer = Packer()
    try:
        packer.pack(value, "")
    except ConfigurationError, TypeError:
        return None
    return sum(tensor.nbytes for tensor in packer.tensors)


def apply(table: Table, changes: Changes) -> list[Path]:
    """Apply recorded `changes` to the script's variables, which `table` lists.

    Return the paths of the variables that could not be changed.
    """
    ordered = sorted(changes.items(), key=lambda item: (item[1][0] != REMOVE, item[1][0] == ALIAS, len(item[0])))
    return [path for path, (operation, value) in ordered if not _apply(table, path, operation, value)]


def _apply(table: Table, path: Path, operation: str, value: Any) -> bool:
    entry = table.entries.get(path)
    present = None if entry is None else entry.value
    if operation == REMOVE:
        table.unbind(path)
        return True
    if operation == UNSENDABLE:
        return entry is not None and entry.kind is Kind.OBJECT and entry.detail == value
    if operation == DICTIONARY:
        if entry is not None and entry.kind is Kind.DICTIONARY:
            return True
        return (created := new_dictionary(value)) is not None and table.rebind(path, created)
    if path in table.weights and entry is not None:
        source = table.entries[value].value if operation == ALIAS and value in table.entries else value
        return source is present or overwrite(present, source)
    if operation == ALIAS:
        return value in table.entries and table.rebind(path, table.entries[value].value)
    value = copied(value)
    if operation == APPEND and isinstance(present, list | deque):
        present.extend(value)
        return True
    if operation == OVERWRITE and entry is not None and entry.kind is not Kind.ALIAS and overwrite(present, value):
        return True
    if isinstance(value, Tensor) and isinstance(present, Tensor):
        value = value.to(present.device)
    return table.rebind(path, value.copy() if isinstance(value, np.ndarray) else value)


def overwrite(target: Any, source: Any) -> bool:
    """Copy `source` into `target` in place. Return False if their types or shapes do not allow it."""
    if isinstance(target, Tensor | np.ndarray):
        if not isinstance(source, Tensor | np.ndarray) or (target.shape, target.dtype) != (source.shape, source.dtype):
            return False
        with torch.inference_mode(isinstance(target, Tensor) and target.is_inference()):
            (target.detach() if isinstance(target, Tensor) else target)[...] = source  # type: ignore[assignment]
    elif isinstance(target, list | deque) and isinstance(source, list | deque):
        target.clear()
        target.extend(source)
    elif isinstance(target, dict | set) and isinstance(source, dict | set):
        target.clear()
        target.update(source)
    else:
        return False
    return True


def detached(value: Any) -> Any:
    """Return a copy of plain data that shares no memory and no autograd history with it."""
    if isinstance(value, Tensor):
        return value.detach().clone()
    if isinstance(value, np.ndarray):
        return value.copy()
    if type(value) in (list, tuple):
        return type(value)(map(detached, value))
    if type(value) is dict:
        return {key: detached(item) for key, item in [*value.items()]}
    if type(value) is OrderedDict:  # its own copy is a loop, which fails if another thread changes it
        ordered = OrderedDict([*value.items()])
        vars(ordered).update(vars(value))  # such as the `_metadata` of a model's state
        return ordered
    return copy.copy(value) if isinstance(value, dict | set | deque) else value


def set_aside(tensor: Tensor) -> Tensor:
    """Return a backup copy of `tensor`.

    A large tensor, such as a buffer with quantized weights, is copied to the CPU to save device memory. A small one
    stays on its device.
    """
    return tensor.detach().to("cpu" if _bytes_in(tensor) > COPIED_BYTES else tensor.device, copy=True)


def is_equal(value: Any, other: Any) -> bool:
    """Return whether two plain values have the same type and content."""
    if value is other:
        return True
    if type(value) is not type(other):
        return False
    if isinstance(value, Tensor):
        return value.device == other.device and value.dtype == other.dtype and torch.equal(value, other)
    if isinstance(value, np.ndarray):
        return np.array_equal(value, other)
    if isinstance(value, list | tuple | deque):
        return len(value) == len(other) and all(map(is_equal, _items(value), _items(other)))
    if isinstance(value, dict):
        items = {**value}  # copies, because another thread may change the dictionaries
        other_items = {**other}
        return items.keys() == other_items.keys() and all(is_equal(items[key], other_items[key]) for key in items)
    return isinstance(value, (*SCALARS, *COLLECTIONS, np.generic)) and bool(value == other)


def version_of(tensor: Tensor) -> int:
    """Return a tensor's version counter, or a checksum for an inference tensor, which has no such counter."""
    return checksum(tensor, sampled=_bytes_in(tensor) > COPIED_BYTES) if tensor.is_inference() else tensor._version


def checksum(value: Tensor | np.ndarray, *, sampled: bool) -> int:
    """Return a checksum of a tensor or array. With `sampled`, read only about `SAMPLED` evenly spaced elements."""
    if isinstance(value, np.ndarray):
        few = value.flat[:: max(1, value.size // SAMPLED)] if sampled else value
        return 0 if value.dtype.hasobject else zlib.crc32(few.tobytes())
    if value.layout != torch.strided or value.is_meta or value.is_quantized or not value.numel():
        return 0
    flat = local_shards.local(value).detach().reshape(-1)
    flat = flat[:: max(1, len(flat) // SAMPLED)] if sampled else flat
    return zlib.crc32(flat.cpu().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().tobytes())


def is_dense(value: Any) -> bool:
    """Return whether `value` is an ordinary tensor, whose elements can be read as they lie in memory."""
    return (
        type(value) in (Tensor, torch.nn.Parameter)
        and value.layout == torch.strided
        and not (value.is_meta or value.is_quantized or value.is_nested or value.is_conj() or value.is_neg())
    )


def _layout(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def bits_of(tensor: Tensor) -> Tensor:
    """Return a view of a tensor as integers, in which a NaN equals itself."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return real.view(_INTEGERS[real.element_size()])


def _sample_bits(tensor: Tensor) -> Tensor:
    """Return evenly spaced elements of `tensor`, reinterpreted as integers, as a cheap way to detect changes.

    The constant `SAMPLED` sets their approximate number. The call does not synchronize with the GPU.
    """
    bits = bits_of(tensor)
    return bits.take(torch.arange(0, bits.numel(), (bits.numel() // SAMPLED) | 1, device=bits.device))


def _bytes_in(value: Tensor | np.ndarray) -> int:
    return value.nbytes if isinstance(value, np.ndarray) else value.numel() * value.element_size()


def _has_same_items(collection: Any, backup: Any) -> bool:
    """Return whether a collection has the items of its equally long `backup`. Only keys may be equal copies."""
    if isinstance(collection, set):  # a copy of a set may iterate in another order
        return bool(collection == backup)
    if isinstance(collection, dict) and collection.keys() != backup.keys():
        return False
    return all(map(operator.is_, _items(collection), _items(backup)))


def _items(collection: Any) -> list[Any]:
    """Return a collection's present items. A loop over the collection itself fails if another thread changes it."""
    return [*collection.values()] if isinstance(collection, dict) else [*collection]
