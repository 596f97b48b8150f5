"""Snapshots of the objects that a training loop uses, for undoing the side effects of running its body again.

A worker reruns the body when it computes more than one shard of a batch. Such a rerun is called a *replay*, and needs
two snapshots:

* The first is taken when an iteration begins, and is restored before the replay. So the replay sees counters and other
  values as the iteration first saw them. This snapshot must be cheap, because every iteration takes one. It omits large
  values, and reuses unchanged parts of the previous snapshot.
* The second is taken just before the replay, and is restored after it. Its size limits are much higher, because it is
  taken only for replays, and because the script would keep any change that it misses.

Objects are restored in place, so references to them stay valid. A snapshot follows attributes, containers and
submodules. It omits parameters and the buffers of models registered with orch, which are restored elsewhere. It also
omits objects whose changes cannot be undone, such as files, queues and iterators.
"""

import functools
import io
import socket
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from operator import is_
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from orch_core.contracts.partitioned import PartitionedState
from orch_runtime.local.own_code import is_orch_module
from orch_runtime.worker.internals.zero_grad_patch import prepared_buffers

SMALL_BYTES = 4096  # a tensor or array up to this size is always copied
MOST_PARTS = 10_000  # objects, containers and tensors in one snapshot

_CONTAINERS = (dict, list, set, deque, tuple)
_DATA = (*_CONTAINERS, Tensor, np.ndarray)
_SCALARS = (int, float, complex, str, bytes, type(None), np.generic)
_CONCURRENCY_MODULES = {
    "_queue",
    "_thread",
    "asyncio",
    "concurrent",
    "logging",
    "multiprocessing",
    "queue",
    "threading",
}
_BASE_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_MISSING: Any = object()


@dataclass(frozen=True, slots=True)
class _Limits:
    """The size limits above which a snapshot treats a value as constant data and does not copy it."""

    copied: int  # items of one container
    followed: int  # items of one container whose own contents are saved, too
    total_bytes: int  # of all tensors and arrays that are not small


_EACH_ITERATION = _Limits(copied=1000, followed=32, total_bytes=256 << 10)
_REPLAY = _Limits(copied=100_000, followed=1000, total_bytes=16 << 20)

type _Part = _Object | _Container | _Tensor | _Array


class ObjectSnapshot:
    """A snapshot of the contents of some objects."""

    def __init__(self) -> None:
        self.parts: dict[int, _Part] = {}  # by the id of the object, which its part keeps alive

    def put(self) -> None:
        """Reset the objects, in place, to the contents that they had when this snapshot was taken."""
        for part in self.parts.values():
            part.put()


class ReachableObjects:
    """The objects that a training loop's body can reach, with methods to take snapshots of them.

    `paths` lists the dotted names that the body uses. For `a.b.c`, a snapshot covers `a`, `a.b`, `a.b.c` and their
    contents.

    `changed` names the variables that the body modifies in place, as in `seen.append(x)`. Their values are saved
    however large they are. `temporary` names the variables that the body assigns before it reads them. Tensors and
    containers in those variables need not be saved.
    """

    def __init__(
        self, paths: Collection[tuple[str, ...]], *, changed: Collection[str] = (), temporary: Collection[str] = ()
    ) -> None:
        self._names = sorted({path[0] for path in paths})
        self._paths = sorted(path for path in paths if len(path) > 1)
        self._changed = [name for name in changed if name not in temporary]
        self._temporary = temporary
        self._latest = ObjectSnapshot()

    def now(self, known: Mapping[str, Any]) -> ObjectSnapshot:
        """Take a snapshot of the objects that the training loop uses, at the start of an iteration.

        `known` maps the names of the loop's variables to their current values.
        """
        self._latest = self._take(known, _EACH_ITERATION, self._latest)
        return self._latest

    def before_replay(self, known: Mapping[str, Any], start: ObjectSnapshot | None = None) -> ObjectSnapshot:
        """Take a snapshot just before the training loop's body is rerun, so that the side effects can be undone.

        `known` maps variable names to their current values. `start` is the snapshot from the beginning of the iteration
        that will be rerun. It defaults to the latest iteration's snapshot.
        """
        return self._take(known, _REPLAY, start or self._latest)

    def _take(self, known: Mapping[str, Any], limits: _Limits, before: ObjectSnapshot) -> ObjectSnapshot:
        snapshot = ObjectSnapshot()
        earlier = before.parts
        parts = snapshot.parts
        bytes_left = limits.total_bytes
        is_thorough = limits is _REPLAY
        waiting = self._named(known)
        if is_thorough:  # everything that restoring the first snapshot overwrites, even if no longer reachable
            waiting += [part.value for part in earlier.values()]
        named = {*map(id, waiting)}
        changed = [id(known.get(name)) for name in self._changed]
        for value in waiting:  # the list grows: breadth first, so objects near the loop come first
            key = id(value)
            if key in parts:
                continue
            part = earlier.get(key)
            if part is None or is_thorough or not part.is_current():
                if len(parts) >= MOST_PARTS and key not in named:
                    break
                whole = key in changed or (is_thorough and part is not None and part.has_changed())
                if isinstance(value, Tensor | np.ndarray):
                    size = _size(value)
                    is_constant = is_thorough and isinstance(part, _Tensor) and part.is_current()
                    copies = whole or size <= SMALL_BYTES or (size <= bytes_left and not is_constant)
                    bytes_left -= size if copies and not whole else 0
                    part = _Tensor(value, copies=copies) if isinstance(value, Tensor) else _Array(value, copies=copies)
                elif isinstance(value, _CONTAINERS):
                    part = _Container(value, limits, whole=whole)
                elif key in named or not _is_external(value):
                    part = _Object(value)
                else:
                    continue
            parts[key] = part
            waiting += part.inner
        return snapshot

    def _named(self, known: Mapping[str, Any]) -> list[Any]:
        """Return the objects behind the names that the training loop's body uses, such as `stats` or `self.meter`.

        `known` maps variable names to their values. Objects whose contents cannot be saved are left out. Attributes are
        read from `__dict__`, so that no property of the script is executed.
        """
        roots = {}
        for name in self._names:
            value = known.get(name)
            if type(value) is MethodType:
                value = value.__self__
            if _has_contents(type(value)) and not (name in self._temporary and isinstance(value, _DATA)):
                roots[name] = value
        values = [*roots.values()]
        for path in self._paths:
            if (value := roots.get(path[0])) is not None:
                for name in path[1:]:
                    value = getattr(value, "__dict__", {}).get(name)
                if value is not None and _has_contents(type(value)):
                    values.append(value)
        return values


# ---------------------------------------------------------------- what is saved


def _cached[T](function: Callable[[type], T]) -> Callable[[type], T]:
    """Apply `functools.cache` to a function whose argument is a class.

    This wrapper exists only for mypy, which would otherwise reject a class as the cached function's argument.
    """
    return functools.cache(function)


@_cached
def _has_contents(kind: type) -> bool:
    """Return whether objects of type `kind` have items or attributes that orch can save and restore in place."""
    if issubclass(kind, (*_SCALARS, nn.Parameter, PartitionedState, type, ModuleType)) or _is_resource(kind):
        return False
    if is_orch_module(kind.__module__):
        return False
    return issubclass(kind, _DATA) or bool(kind.__dictoffset__ or _slots(kind))


@_cached
def _is_resource(kind: type) -> bool:
    """Return whether changes to objects of type `kind` are visible to other threads or outside of this process."""
    return issubclass(kind, io.IOBase | socket.socket) or kind.__module__.partition(".")[0] in _CONCURRENCY_MODULES


def _is_external(value: Any) -> bool:
    """Return whether `value` is a source of data, such as a DataLoader, or holds a resource, such as a file.

    orch saves the script's objects before it reruns the training loop's body. It saves an object of this kind only if
    the body refers to it by name.
    """
    kind = type(value)
    if issubclass(kind, Dataset | DataLoader | Iterator) or kind.__module__.startswith("orch_integration_"):
        return True
    kinds = {*map(type, getattr(value, "__dict__", {}).values())}
    return any(_is_resource(inner_kind) and inner_kind.__module__ != "logging" for inner_kind in kinds)


@_cached
def _slots(kind: type) -> tuple[MemberDescriptorType, ...]:
    bases = [base for base in kind.__mro__ if "__slots__" in vars(base) and not _is_standard(base)]
    return tuple(member for base in bases for member in vars(base).values() if isinstance(member, MemberDescriptorType))


def _is_standard(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in sys.stdlib_module_names


def _inner(values: Iterable[Any]) -> list[Any]:
    return [value for value in values if _has_contents(type(value)) and type(value) is not FunctionType]


def _size(value: Tensor | np.ndarray[Any, Any]) -> int:
    return value.numel() * value.element_size() if isinstance(value, Tensor) else value.nbytes


def _are_same(now: Collection[Any], saved: Collection[Any]) -> bool:
    return len(now) == len(saved) and all(map(is_, now, saved))


def _stays(now: Any, saved: Any) -> bool:
    """Return whether an attribute or dict entry should keep its current value when a snapshot is restored.

    `now` is the current value, and `saved` is the value in the snapshot. For example, a file that the script has opened
    since the snapshot is kept, so that it is not opened twice.
    """
    if now is _MISSING or isinstance(now, (*_SCALARS, *_DATA)):
        return False
    return saved is None or saved is _MISSING or not _has_contents(type(now)) or _is_external(now)


def _put_items(home: dict[Any, Any], saved: Mapping[Any, Any]) -> None:
    for key in [key for key, now in home.items() if key not in saved and not _stays(now, _MISSING)]:
        del home[key]
    for key, value in saved.items():
        if (now := home.get(key, _MISSING)) is not value and not _stays(now, value):
            home[key] = value


# ---------------------------------------------------------------- the parts of a snapshot
#
# In each part, `inner` has the nested values that need parts of their own. `is_current` returns whether the next
# iteration can reuse the part. `has_changed` returns whether the value has certainly changed, copied or not.


class _Object:
    """A snapshot of an object's attributes."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self._home: dict[str, Any] = {} if _is_torch_module(value) else getattr(value, "__dict__", {})
        self._saved = dict(self._home)
        self._slots = _slots(type(value))
        self._in_slots = self._read_slots()
        followed = self._saved
        self.inner: list[Any] = []
        if isinstance(value, Optimizer):  # its state changes only in step(). Accelerate's wraps another optimizer
            followed = {name: followed.get(name) for name in ("param_groups", "optimizer")}
        elif isinstance(value, nn.Module):
            followed = {name: attribute for name, attribute in followed.items() if name not in _BASE_MODULE_ATTRIBUTES}
            self.inner += _submodules(value)
            if self._home and value._buffers and not any(buffer.owner is value for buffer in prepared_buffers()):
                self.inner.append(value._buffers)
        self.inner += _inner([*followed.values(), *self._in_slots])

    def _read_slots(self) -> list[Any]:
        values = []
        for slot in self._slots:
            try:
                values.append(slot.__get__(self.value))
            except AttributeError:
                values.append(_MISSING)
        return values

    def is_current(self) -> bool:
        if self._slots and not _are_same(self._read_slots(), self._in_slots):
            return False
        return _are_same(self._home.values(), self._saved.values())

    def has_changed(self) -> bool:
        return False

    def put(self) -> None:
        if self.is_current():
            return
        _put_items(self._home, self._saved)
        for slot, now, saved in zip(self._slots, self._read_slots(), self._in_slots, strict=True):
            if now is not saved and not _stays(now, saved):
                if saved is _MISSING:
                    slot.__delete__(self.value)
                else:
                    slot.__set__(self.value, saved)


def _is_torch_module(value: Any) -> bool:
    """Return whether `value` is an `nn.Module` whose class is defined by PyTorch, such as `nn.Linear`.

    Scripts are assumed to keep no state of their own, such as counters, in these modules.
    """
    return isinstance(value, nn.Module) and type(value).__module__.startswith("torch.")


def _submodules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the submodules of `module` that have custom classes, as opposed to PyTorch's own.

    The search descends into PyTorch's modules, such as `nn.Sequential`, but not into the modules that it yields.
    """
    for child in module._modules.values():
        if child is not None:
            yield from _submodules(child) if _is_torch_module(child) else [child]


class _Container:
    """A snapshot of the items of a dict, list, set, deque or tuple."""

    def __init__(self, value: Any, limits: _Limits, *, whole: bool) -> None:
        self.value = value
        self._length = len(value)
        self._saved: Any = None
        self.inner: list[Any] = []
        if whole or self._length <= limits.copied:
            self._saved = dict(value.items()) if isinstance(value, dict) else [*value]
            if self._length <= limits.followed:
                self.inner = _inner(self._saved.values() if isinstance(value, dict) else self._saved)

    def is_current(self) -> bool:
        value = self.value
        saved = self._saved
        if saved is None:
            return not self.has_changed()
        return _are_same(value, saved) and (type(saved) is list or all(map(is_, value.values(), saved.values())))

    def has_changed(self) -> bool:
        return len(self.value) != self._length

    def put(self) -> None:
        value = self.value
        if self.is_current():
            return
        if self._saved is None:
            if isinstance(value, list):
                del value[self._length :]
        elif isinstance(value, dict):
            _put_items(value, self._saved)
        elif not isinstance(value, tuple):
            value.clear()
            (value.update if isinstance(value, set) else value.extend)(self._saved)


class _Tensor:
    """A snapshot of a tensor's values. The copy is hidden from dispatch modes, which watch the script's operations."""

    inner = ()

    def __init__(self, value: Tensor, *, copies: bool) -> None:
        self.value = value
        self._version = _version(value)
        self._saved: Tensor | None = None
        is_plain = type(value) is Tensor and value.layout == torch.strided and not (value.is_meta or value.is_nested)
        if copies and is_plain and not (value.requires_grad and value.is_leaf):
            with torch._C._DisableTorchDispatch():
                self._saved = value.detach().clone()

    def is_current(self) -> bool:
        """Return whether this snapshot of a tensor can be reused instead of taking a new one.

        A snapshot that holds a copy of the values is never reused. The copy may be stale, because the tensor's version
        counter misses writes through `.data` or numpy. A snapshot without a copy is reused while the tensor appears
        unchanged.
        """
        return self._saved is None and not self.has_changed()

    def has_changed(self) -> bool:
        return self._version != _version(self.value)

    def put(self) -> None:
        value = self.value
        saved = self._saved
        if saved is None or saved.shape != value.shape:
            return
        with torch._C._DisableTorchDispatch(), torch.inference_mode(value.is_inference()):
            if not (torch.equal(value, saved) or _is_in_buffer(value)):
                value.data.copy_(saved)  # a backward pass that has saved the tensor must not see a new version


def _version(tensor: Tensor) -> int | None:
    return None if tensor.is_inference() else tensor._version


def _is_in_buffer(tensor: Tensor) -> bool:
    buffers = (buffer.tensor for buffer in prepared_buffers())
    storage = tensor.untyped_storage()  # compared by identity, because that of a wrapper subclass has no address
    return any(other.layout == torch.strided and other.untyped_storage() is storage for other in buffers)


class _Array:
    """A snapshot of a numpy array's values. Unlike a tensor, an array has no version counter that reveals changes."""

    inner = ()

    def __init__(self, value: np.ndarray[Any, Any], *, copies: bool) -> None:
        self.value = value
        self._saved = value.copy() if copies and value.flags.writeable else None

    def is_current(self) -> bool:
        return self._saved is None

    def has_changed(self) -> bool:
        return False

    def put(self) -> None:
        value = self.value
        saved = self._saved
        if saved is not None and saved.shape == value.shape:
            value[...] = saved
