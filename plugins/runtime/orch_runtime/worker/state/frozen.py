"""The snapshot that each step takes of the script's registered objects, other than models and optimizers.

It must be cheap, because hardly any step's snapshot is ever read. So it does not copy large tensors, or the old items
of a long list that grows, such as a history of losses. Scripts must not edit these before the step's gradients are
complete. For tensors, reading the snapshot checks that.
"""

import operator
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.state.packing import Packer, ParameterName

SMALL_BYTES = 64 * 1024
LONG_ITEMS = 200
END_ITEMS = 16  # at each end of a long list, which show whether its items have moved
_SCALARS = (int, float, bool, str)


@dataclass(frozen=True, slots=True)
class _ListStart:
    """The first `length` items of the script's list `items`, which `name` locates in messages.

    `copy` has each item as it was when it was added. The steps share and extend that list. It serves to notice that
    the script has removed or moved items, and then stands in for them.
    """

    name: str
    items: list[Any]
    copy: list[Any]
    length: int
    has_grown: bool = False  # at some time since the items last moved

    @property
    def is_in_place(self) -> bool:
        """Whether the script's list still appears to begin with the same items."""
        ends = slice(END_ITEMS), slice(self.length - END_ITEMS, self.length)
        is_long_enough = len(self.items) >= self.length
        return is_long_enough and all(all(map(operator.is_, self.items[end], self.copy[end])) for end in ends)

    def extended(self, length: int) -> _ListStart:
        self.copy.extend(self.items[len(self.copy) : length])
        return _ListStart(self.name, self.items, self.copy, length, has_grown=True)

    def read(self) -> list[Any]:
        """Return the items. Those of a growing list come from the script, which may have edited them between steps."""
        return (self.items if self.has_grown and self.is_in_place else self.copy)[: self.length]


class _StepPacker(Packer):
    """A packer that puts a `_ListStart` in place of the items that a long list already had in the previous step."""

    def __init__(self, sharded_like: ParameterName, earlier: Mapping[str, _ListStart]) -> None:
        super().__init__(sharded_like=sharded_like)
        self._earlier = earlier
        self.lists: dict[str, _ListStart] = {}

    def _pack_list(self, values: list[Any], where: str) -> list[Any]:
        if len(values) < LONG_ITEMS:
            return self._items(values, where)
        length = len(values) - 1  # the last item is always packed: scripts fill it in, as in `history[-1]["loss"] = x`
        old = self._earlier.get(where)
        if old is None or old.items is not values or old.length > length or not old.is_in_place:
            self.lists[where] = _ListStart(where, values, values[:length], length)
            return self._items(values, where)
        if old.has_grown or length > old.length:
            self.lists[where] = old.extended(length)
            return [replace(old, has_grown=True), *self._items(values[old.length :], where, old.length)]
        # A list of a fixed size may be a table that passes write to, so it needs at least a shallow copy.
        start = self.lists[where] = _ListStart(where, values, values[:length], length)
        if type(values[0]) in _SCALARS:
            return [start, *self._items(values[length:], where, length)]
        return self._items(values, where)


@dataclass(frozen=True, slots=True)
class Frozen:
    """A snapshot of named values, serialized as JSON and tensors. Call :meth:`whole` before you read it."""

    values: dict[str, Any]
    tensors: list[Tensor]
    names: list[str]
    versions: list[int]
    like: dict[int, str]  # as in Packer
    lists: Mapping[str, _ListStart] = field(default_factory=dict)  # the long ones, by their names

    @classmethod
    def of(
        cls,
        values: Iterable[tuple[str, Any]],
        sharded_like: ParameterName = lambda _: None,
        lists: Mapping[str, _ListStart] | None = None,
    ) -> Frozen:
        """Return a snapshot of `values`, which are (name, value) pairs with unique names.

        `lists` is the attribute of that name of the previous step's snapshot. Raises ConfigurationError if a value
        cannot be serialized.
        """
        packer = _StepPacker(sharded_like, lists or {})
        packed = {name: packer.pack(value, name) for name, value in values}
        tensors = [*map(_copy_if_small, packer.tensors)]
        return cls(packed, tensors, packer.names, [tensor._version for tensor in tensors], packer.like, packer.lists)

    def whole(self, sharded_like: ParameterName = lambda _: None) -> Frozen:
        """Return this snapshot with the items of its long lists, exactly as if it had serialized all of them at once.

        Raises ConfigurationError if a large tensor has been modified in place since the snapshot was taken.
        """
        for tensor, name, version in zip(self.tensors, self.names, self.versions, strict=True):
            if tensor._version != version:
                raise ConfigurationError(
                    f"{name} was changed before the step's gradients were complete: change kept and prepared objects "
                    f"after loss.backward(), or with run.batches() in the outer body, after the inner loop"
                )
        if not self.lists:
            return self
        packer = Packer(sharded_like=sharded_like)
        values = self._completed(self.values, packer)
        versions = [tensor._version for tensor in packer.tensors]
        return Frozen(values, packer.tensors, packer.names, versions, packer.like)

    def _completed(self, packed: Any, packer: Packer) -> Any:
        """Return `packed` without any `_ListStart`, and with its tensors numbered anew in `packer`.

        Members compare their states, so the numbers must not depend on which items a member has left out.
        """
        match packed:
            case [_ListStart() as start, *rest]:
                first_new = len(packer.tensors)
                old = packer.pack(start.read(), start.name)
                packer.tensors[first_new:] = map(_copy_if_small, packer.tensors[first_new:])
                return [*old, *self._completed(rest, packer)]
            case list():
                return [self._completed(item, packer) for item in packed]
            case {"tensor": int(index)}:
                return {**packed, "tensor": self._hand_over(index, packer)}
            case {"array": int(index), "shape": _}:
                return {**packed, "array": self._hand_over(index, packer)}
            case dict():
                return {key: self._completed(item, packer) for key, item in packed.items()}
        return packed

    def _hand_over(self, index: int, packer: Packer) -> int:
        new_index = packer.add(self.tensors[index], self.names[index])
        if index in self.like:
            packer.like[new_index] = self.like[index]
        return new_index


NOTHING_FROZEN = Frozen({}, [], [], [], {})


def _copy_if_small(tensor: Tensor) -> Tensor:
    return tensor.clone() if tensor.nbytes <= SMALL_BYTES else tensor
