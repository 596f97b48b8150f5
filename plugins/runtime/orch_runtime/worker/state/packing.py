"""Serialization of values to JSON plus a list of tensors, for sending the training state without pickle.

It supports what optimizers, schedulers and scripts keep: numbers, strings, None, lists, tuples, dicts, sets, bytes,
numpy arrays and tensors, nested in any way. Anything else is refused before training, with a message that names the
value. Otherwise the user would only find out when a worker dies.
"""

import base64
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_runtime.dataplane.tensors.dtypes import why_not
from orch_runtime.dataplane.tensors.sparse_tensors import from_entries
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.deferred_state import DeferredState

ParameterName = Callable[[Tensor], str | None]


class Packer:
    """A converter from values to JSON, which collects their tensors in a list without copying them.

    `names` says for each tensor where in the values it was found.

    For a DTensor, only this process's piece is collected. The function `sharded_like` must return the name of a
    parameter that is split over the processes in the same way. `like` maps the index of the piece to that name.

    If `accepts_sparse` is true, a sparse COO tensor is collected as its indices and its values. It is not coalesced,
    because that would change the rounding of later additions.
    """

    def __init__(
        self,
        name_of: ParameterName = lambda _: None,
        sharded_like: ParameterName = lambda _: None,
        *,
        accepts_sparse: bool = False,
    ) -> None:
        self._accepts_sparse = accepts_sparse
        self.tensors: list[Tensor] = []
        self.names: list[str] = []
        self.like: dict[int, str] = {}
        self._name_of = name_of
        self._sharded_like = sharded_like

    def pack(self, value: Any, where: str) -> Any:
        """Return `value` as JSON in which tensors are indices into `tensors`. `where` names the value in messages.

        Raises ConfigurationError for an unsupported value.
        """
        kind = type(value)  # every step packs values, and the patterns below are slow to fail
        if value is None or kind in (str, int, bool):
            return value
        if kind is float:
            return value if math.isfinite(value) else {"float": repr(value)}
        if kind in (list, dict, tuple):
            return self._pack_container(value, where)
        match value:
            case Tensor() if self._accepts_sparse and value.is_sparse:
                indices = self.pack(value._indices(), f"{where}.indices")
                values = self.pack(value._values(), f"{where}.values")
                return {"sparse": [indices, values, [*value.shape], value.is_coalesced()]}
            case Tensor():
                index = self.add(value, where)
                packed = {"tensor": index, "like": self.like[index]} if index in self.like else {"tensor": index}
                return packed if value.is_cpu else {**packed, "there": True}
            case np.ndarray():
                if value.dtype.hasobject:
                    raise _unknown(value, where)
                return {
                    "array": self.add(torch.from_numpy(np.array(value, order="C")), where),
                    "shape": list(value.shape),
                }
            case np.generic():
                return {"scalar": [value.dtype.str, self.pack(value.item(), where)]}
            case complex():
                return {"complex": [repr(value.real), repr(value.imag)]}
            case bytes():
                return {"bytes": base64.b64encode(value).decode()}
            case torch.dtype():
                return {"dtype": str(value).removeprefix("torch.")}
            case torch.device():
                return {"device": str(value)}
        return self._pack_container(value, where)

    def add(self, tensor: Tensor, name: str) -> int:
        if local_shards.is_sharded(tensor):
            if (like := self._name_of(tensor) or self._sharded_like(tensor)) is None:
                raise ConfigurationError(
                    f"{name} is a DTensor, which orch can send and save only as a part of the training state that is "
                    f"sharded like a prepared parameter: use its full_tensor()"
                )
            self.like[len(self.tensors)] = like
            tensor = local_shards.local(tensor)
        if why := why_not(tensor):
            raise ConfigurationError(f"{name} {why}")
        self.tensors.append(tensor.detach().resolve_conj().resolve_neg())
        self.names.append(name)
        return len(self.tensors) - 1

    def _pack_container(self, value: Any, where: str) -> Any:
        kind = type(value)
        if kind is list:
            return self._pack_list(value, where)
        if kind in (tuple, torch.Size):
            return {"tuple": self._items(value, where)}
        if kind in (set, frozenset):
            return {kind.__name__: sorted(self._items(value, where), key=repr)}
        if kind is deque:
            return {"deque": self._items(value, where), "maxlen": value.maxlen}
        if kind in (dict, OrderedDict, Counter) or isinstance(value, defaultdict):
            name = "ordered" if kind is OrderedDict else "counter" if kind is Counter else "dict"
            items = [*value.items()]  # a thread of the script may change the dictionary meanwhile
            return {name: [[self.pack(k, where), self.pack(v, f"{where}.{self._label(k)}")] for k, v in items]}
        raise _unknown(value, where)

    def _pack_list(self, values: list[Any], where: str) -> list[Any]:
        return self._items(values, where)

    def _items(self, values: Iterable[Any], where: str, first: int = 0) -> list[Any]:
        return [self.pack(item, f"{where}.{i}") for i, item in enumerate([*values], first)]

    def _label(self, key: Any) -> str:
        return (self._name_of(key) if isinstance(key, Tensor) else None) or str(key)


def unpack(raw: Any, tensors: list[Tensor], there: torch.device | None = None) -> Any:
    """Rebuild a value from the result of :meth:`Packer.pack` and its `tensors`. Raises MalformedMessage.

    Tensors are not copied, except that those packed on an accelerator are moved to the device `there`, if it is given.
    """
    try:
        return _unpack(raw, tensors, there)
    except (KeyError, IndexError, TypeError, ValueError, AttributeError) as error:
        raise MalformedMessage(f"a state cannot be read: {error!r}") from error


def copied(value: Any) -> Any:
    """Return `value` with all tensors in it cloned, recursing into dicts, lists and tuples.

    Received tensors may be sent on to other workers, so the script's objects must get copies.
    """
    match value:
        case Tensor():
            return value.clone()
        case dict():
            items = {key: copied(item) for key, item in value.items()}
            return items if type(value) is dict else type(value)(items)
        case list():
            return [copied(item) for item in value]
        case tuple():
            return tuple(copied(item) for item in value)
    return value


def tensors_in(values: Iterable[Any]) -> list[Tensor]:
    """Return all tensors in `values`, searching nested lists, tuples and mappings."""
    found: list[Tensor] = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, list | tuple):
            found += tensors_in(value)
        elif isinstance(value, Mapping) and type(value) is not DeferredState:  # reading that would fetch it
            found += tensors_in(value.values())
    return found


def sharded_in(raw: Any) -> dict[int, str]:
    """Find the tensors in the serialized value `raw` that are pieces of DTensors.

    Return a map from the index of each piece to the name of a parameter that is split over processes in the same way.
    """
    match raw:
        case {"tensor": int(index), "like": str(name)}:
            return {index: name}
        case list() | dict():
            items = raw.values() if isinstance(raw, dict) else raw
            return {index: name for item in items for index, name in sharded_in(item).items()}
    return {}


def shifted(raw: Any, by: int) -> Any:
    """Return the serialized value `raw` with each of its tensor indices increased by `by`.

    A serialized value refers to tensors by their indices in a list. Use this when that list is appended to another.
    """
    match raw:
        case list():
            return [shifted(item, by) for item in raw]
        case {"tensor": int(index)}:
            return {**raw, "tensor": index + by}
        case {"array": int(index), "shape": shape}:
            return {"array": index + by, "shape": shape}
        case dict():
            return {key: shifted(value, by) for key, value in raw.items()}
    return raw


def _unpack(raw: Any, tensors: list[Tensor], there: torch.device | None) -> Any:
    if isinstance(raw, list):
        return [_unpack(item, tensors, there) for item in raw]
    if not isinstance(raw, dict):
        return raw
    kind = "tensor" if "tensor" in raw else next(iter(raw))  # the keys may have been sorted
    value = raw[kind]
    match kind:
        case "tensor":
            return tensors[value].to(there) if there is not None and raw.get("there") else tensors[value]
        case "sparse":
            indices, values, shape, is_coalesced = _unpack(value, tensors, there)
            return from_entries(indices, values, shape, is_coalesced=is_coalesced)
        case "array":
            return tensors[value].cpu().numpy().reshape(raw["shape"])
        case "scalar":
            return np.dtype(value[0]).type(_unpack(value[1], tensors, there))
        case "float":
            return float(value)
        case "complex":
            return complex(float(value[0]), float(value[1]))
        case "bytes":
            return base64.b64decode(value)
        case "dtype":
            dtype = getattr(torch, value)
            if not isinstance(dtype, torch.dtype):
                raise ValueError(value)
            return dtype
        case "device":
            return torch.device(value)
        case "tuple":
            return tuple(_unpack(item, tensors, there) for item in value)
        case "set":
            return {_unpack(item, tensors, there) for item in value}
        case "frozenset":
            return frozenset(_unpack(item, tensors, there) for item in value)
        case "deque":
            return deque((_unpack(item, tensors, there) for item in value), maxlen=raw["maxlen"])
        case "dict" | "ordered" | "counter":
            result = {"dict": dict, "ordered": OrderedDict, "counter": Counter}[kind]()
            for key, item in value:
                result[_unpack(key, tensors, there)] = _unpack(item, tensors, there)
            return result
    raise ValueError(kind)


def _unknown(value: Any, where: str) -> ConfigurationError:
    kind = type(value)
    return ConfigurationError(
        f"{where} is a {kind.__module__}.{kind.__qualname__}, which cannot be sent to other workers: keep tensors, "
        f"numbers, strings, lists and dicts"
    )
