"""The persistent state of a sync strategy, keyed by name, shard (None for job-wide state) and bucket."""

import copy
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage, StrategyError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.tensors.bucket_layout import BucketLayout
from orch_runtime.dataplane.wire.peer_group import Blob


class StateKey(NamedTuple):
    name: str
    shard: Shard | None
    bucket: int


class StrategyState:
    """The tensors that a sync strategy keeps between steps on this member, such as compression residuals.

    Values that the strategy sets during a step are stored here only once that step has completed.
    """

    def __init__(self, shards: int) -> None:
        self._values: dict[StateKey, Tensor] = {}
        self._shards = tuple(Shard(shard) for shard in range(shards))
        self._kinds: dict[tuple[str, int], tuple[tuple[int, ...], torch.dtype]] = {}  # of all per-shard state
        self._held: set[Shard] = set(self._shards)  # while nothing is staged, every member holds all of it

    def reshard(self, shards: int) -> None:
        """Switch to a new shard count, discarding all per-shard state."""
        self._values = {key: value for key, value in self._values.items() if key.shard is None}
        self._shards = tuple(Shard(shard) for shard in range(shards))
        self._kinds = {}
        self._held = set(self._shards)

    @property
    def held(self) -> tuple[Shard, ...]:
        """The shards for which this member holds the sync strategy's state, such as compression residuals.

        If the strategy has stored no per-shard state, nothing can be missing, so all shards are listed.
        """
        return tuple(sorted(self._held)) if self._kinds else self._shards

    @property
    def has_shard_state(self) -> bool:
        return bool(self._kinds)

    def read(self, name: str, shard: Shard | None, bucket: int, like: Tensor | None) -> Tensor:
        value = self._values.get(StateKey(name, shard, bucket))
        if value is not None:
            return value
        if like is not None:
            return torch.zeros_like(like)
        if shard is not None and (name, bucket) in self._kinds:
            shape, dtype = self._kinds[name, bucket]
            return torch.zeros(shape, dtype=dtype)
        raise StrategyError(f"there is no state {name!r} yet: pass like= to start from zeros")

    def apply(self, staged: Iterable[tuple[StateKey, Tensor]], carried: Collection[Shard]) -> None:
        """Commit the (key, tensor) pairs in `staged`, which the sync strategy has written during a step.

        `carried` lists the shards that this member has computed. The state tensors of all other shards are dropped, and
        only their shapes and dtypes are remembered.
        """
        for key, value in staged:
            if key.shard is not None:
                self._kinds[key.name, key.bucket] = (tuple(value.shape), value.dtype)
            self._values[key] = value
        for key in [key for key in self._values if key.shard is not None and key.shard not in carried]:
            del self._values[key]
        if self._kinds:
            self._held = set(carried)

    def lose(self, shards: Collection[Shard]) -> None:
        """Drop the state of `shards`, which no member holds any more, so that they restart from zeros."""
        for key in [key for key in self._values if key.shard in shards]:
            del self._values[key]
        self._held -= set(shards)

    def rearrange(self, old: Sequence[BucketLayout], new: Sequence[BucketLayout]) -> list[str]:
        """Move the sync strategy's state from the `old` gradient buckets to the `new` ones.

        A bucket whose parameters stay the same keeps all of its state. For a changed bucket, there are two cases:

        * A state tensor with the shape of the bucket's gradient is split by parameter. Each piece moves to that
          parameter's new bucket, and newly added parameters get zeros. If the tensor had the old bucket's dtype, it is
          converted to the new bucket's dtype.
        * A tensor of any other shape cannot be split by parameter, so it is reset.

        Return the names of the tensors that were reset.
        """
        sources = {bucket.index: bucket for bucket in old}
        same = {bucket.slots: bucket.index for bucket in new}
        places = {slot.position: (bucket, slot.offset) for bucket in new for slot in bucket.slots}
        kinds = self._kinds
        values = self._values
        lost = set()
        self._kinds = {}
        self._values = {}
        for (name, index), (shape, dtype) in kinds.items():
            targets = [places[slot.position][0] for slot in sources[index].slots if slot.position in places]
            if sources[index].slots in same:
                self._kinds[name, same[sources[index].slots]] = shape, dtype
            elif shape == (sources[index].size,):
                for target in targets:
                    self._kinds[name, target.index] = (target.size,), _moved_dtype(dtype, sources[index], target)
            elif targets:
                lost.add(name)
        while values:
            key, value = values.popitem()
            source = sources[key.bucket]
            staying = [(slot, *places[slot.position]) for slot in source.slots if slot.position in places]
            if source.slots in same:
                self._values[key._replace(bucket=same[source.slots])] = value
            elif value.shape == (source.size,):
                for slot, target, offset in staying:
                    if (moved := key._replace(bucket=target.index)) not in self._values:
                        self._values[moved] = value.new_zeros(
                            target.size, dtype=_moved_dtype(value.dtype, source, target)
                        )
                    self._values[moved][offset : offset + slot.size] = value[slot.offset : slot.offset + slot.size]
            elif staying:
                lost.add(key.name)
        return sorted(lost)

    def rearranged(self, old: Sequence[BucketLayout], new: Sequence[BucketLayout]) -> StrategyState:
        """Return a copy of the sync strategy's state, converted from the `old` gradient buckets to the `new` ones.

        Do not modify the copy, because it shares data with the original.
        """
        moved = copy.copy(self)
        moved._values = dict(self._values)
        moved.rearrange(old, new)
        return moved

    def export(self, shard: Shard | None) -> Blob:
        """Serialize the tensors that the sync strategy keeps between steps for `shard`.

        If `shard` is None, serialize the tensors that belong to the whole job instead. That result also lists the
        shapes and dtypes of the per-shard tensors.
        """
        keys = sorted((key for key in self._values if key.shard == shard), key=lambda key: (key.bucket, key.name))
        header: dict[str, Any] = {"version": 1, "shard": shard, "keys": [[key.name, key.bucket] for key in keys]}
        if shard is None:
            header["kinds"] = [
                [name, bucket, list(shape), str(dtype).removeprefix("torch.")]
                for (name, bucket), (shape, dtype) in sorted(self._kinds.items())
            ]
        return Blob(header, [self._values[key] for key in keys])

    def take(self, blob: Blob) -> None:
        """Load the sync strategy's state from another member's :meth:`export`. Raises MalformedMessage.

        If `blob` holds one shard's state, it is added to the state stored here. If it holds the state that all shards
        share, it replaces everything stored here, including the state of individual shards.
        """
        raw: Any = blob.header
        try:
            if raw["version"] != 1:
                raise MalformedMessage(f"strategy state has version {raw['version']}; this program speaks version 1")
            shard = None if raw["shard"] is None else Shard(int(raw["shard"]))
            keys = [StateKey(str(name), shard, int(bucket)) for name, bucket in raw["keys"]]
            values = dict(zip(keys, blob.tensors, strict=True))
            kinds = {
                (str(name), int(bucket)): (tuple(int(size) for size in shape), getattr(torch, dtype))
                for name, bucket, shape, dtype in raw.get("kinds", ())
            }
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise MalformedMessage(f"strategy state cannot be read: {error!r}") from error
        if shard is None:
            self._values = values
            self._kinds = kinds
            self._held = set() if kinds else set(self._shards)
        else:
            self._values.update(values)
            self._held.add(shard)


def _moved_dtype(dtype: torch.dtype, source: BucketLayout, target: BucketLayout) -> torch.dtype:
    """Return the dtype for a sync strategy's state tensor that moves from bucket `source` to `target`.

    A tensor that has the dtype of `source` takes the dtype of `target`. Any other tensor keeps its `dtype`. This
    matters when all gradients share one bucket, whose dtype can change as parameters are frozen or unfrozen.
    """
    return target.dtype if dtype == source.dtype else dtype
