"""Saving and restoring of each rank's script variables under `orch torchrun`, even if the world size changes.

Each rank writes its own file. It omits values that are the same on rank 0, so a replicated model is written only once.
For a DTensor, each rank writes its local part and that part's offsets in the full tensor.
"""

import json
import os
import zlib
from collections.abc import Callable, Collection, Iterator
from pathlib import Path as FilePath
from typing import Any, NamedTuple

import torch
from torch import Tensor

from orch_adapters import start_values
from orch_adapters.shard_checksums import shard_checksum
from orch_runtime.api.training import Packer, concealing, in_packed, is_sharded, local, region, revealing, unpack
from orch_runtime.api.variables import (
    MANY,
    OVERWRITE,
    Entry,
    Kind,
    Path,
    ScriptObjects,
    ScriptState,
    Table,
    fingerprint_of,
    overwrite,
)


class RankObjects(ScriptObjects):
    """A listing of the script's variables on one torchrun rank, in which each DTensor appears as its local part.

    The `detail` field of such an entry holds the part's offsets in the full tensor. A weight that DeepSpeed's ZeRO-3
    has partitioned, such as that of a reference model, also appears as its local part, but has no offsets.
    """

    def table(self, **options: Any) -> Table:
        table = super().table(**options)
        for path, entry in table.entries.items():
            if entry.kind is Kind.VALUE and is_sharded(entry.value):
                table.entries[path] = entry._replace(value=local(entry.value), detail=region(entry.value).offsets)
            elif _is_partitioned(entry):
                table.entries[path] = entry._replace(value=entry.value.ds_tensor)
        return table

    def drop_gathered_copies(self, paths: Collection[Path]) -> None:
        """Make ZeRO-3 gather the weights at `paths` again before their next use, because their parts have changed."""
        for path, entry in super().table(complete=True).entries.items():
            if path in paths and _is_partitioned(entry) and entry.value.ds_status.name == "AVAILABLE":
                entry.value.partition()

    def fingerprints(self) -> dict[Path, Any]:
        """Return a dictionary with a fingerprint of each script variable, for detecting later which have changed."""
        return {path: fingerprint_of(entry) for path, entry in self.table(complete=True).entries.items()}


class _Stored(NamedTuple):
    operation: str
    packed: Any
    tensors: list[Tensor]
    offsets: tuple[int, ...] | None  # of a shard

    @property
    def digest(self) -> int:
        sums = [(tensor.shape, shard_checksum(tensor)) for tensor in self.tensors]
        return zlib.crc32(json.dumps([self.operation, self.packed, self.offsets, sums]).encode())


class RankState(ScriptState):
    """The changes that one torchrun rank has made to the script's variables, which can be saved to files and restored.

    `gather` is a function that takes this rank's value and returns the values of all ranks.
    """

    _objects: RankObjects

    def __init__(self, objects: RankObjects, rank: int, gather: Callable[[Any], list[Any]]) -> None:
        super().__init__(objects)
        self._rank = rank
        self._gather = gather
        self._collected: tuple[dict[Path, _Stored], dict[Path, int]] = {}, {}
        self._names: dict[str, Any] = {}  # about objects with several names, and the files that the state names
        self._before: dict[Path, Any] = {}
        self.missing_files: list[str] = []  # that the state named when it was saved, and that `read` has not found

    def begin_since(self, before: dict[Path, Any]) -> None:
        """Start tracking changes to the script's variables, including the changes made since an earlier moment.

        `before` holds fingerprints of the variables from before the framework loaded its checkpoint. Values that have
        changed since then are always saved, because a resume might not reproduce them. For example, a callback that
        copies the initial model would copy the trained model after a resume.
        """
        self.begin()
        self._before = before
        for path, entry in self._objects.table(complete=True).entries.items():
            is_set = entry.kind is Kind.VALUE and self._initial[path][0] != before.get(path)
            if is_set and not start_values.describes_process(entry.value):
                self._initial[path] = None, id(entry.value)

    def changed_paths(self) -> set[Path]:
        """Return the paths of the values that training has changed, and that a resume therefore has to restore."""
        table = self._objects.table(complete=True)
        paths = self.state_dict()["changes"].keys() - self._clock_readings(table)
        entries = {path: table.entries[path] for path in paths & table.entries.keys() & self._before.keys()}
        for path, entry in entries.items():  # DDP's broadcast changes only the version of a constant buffer
            before = self._before[path]
            now = fingerprint_of(entry)
            if before == now or (path in table.weights and (before[0], before[-1]) == (now[0], now[-1])):
                paths.discard(path)
        return set(paths)

    def collect(self) -> None:
        """Collect the script variables that have changed on this rank, for :meth:`write` to save.

        This method does not communicate with other ranks. So if it fails on one rank, it leaves no other rank stuck in
        a collective.
        """
        entries = self._objects.table(complete=True).entries
        rank_values = {}
        state = self.state_dict()
        state["files"] = sorted({text for _, value in state["changes"].values() for text in _files_in(value)})
        conceal = concealing()
        self._names = {key: _rewritten(state[key], conceal) for key in ("moved", "links", "files") if state[key]}
        for path, (operation, value) in state["changes"].items():
            packer = Packer()
            offsets = entries[path].detail if isinstance(value, Tensor) else None
            packed = in_packed(packer.pack(value, ""), conceal)
            rank_values[in_packed(path, conceal)] = _Stored(operation, packed, packer.tensors, offsets)
        self._collected = rank_values, {path: stored.digest for path, stored in rank_values.items()}

    def write(self, folder: FilePath) -> None:
        """Write the changed script variables that :meth:`collect` has found on this rank to a file in `folder`.

        The ranks communicate to avoid storing equal values twice, so all of them must call this method.
        """
        (rank_values, digests), self._collected = self._collected, ({}, {})
        first = self._gather({} if self._rank else digests)[0]
        content = {
            path: None
            if self._rank and first.get(path) == digests[path]
            else tuple(stored._replace(tensors=[*map(_compact, stored.tensors)]))
            for path, stored in rank_values.items()
        }
        torch.save(content, folder / f"script-{self._rank}.pt")
        if self._names:
            torch.save(self._names, folder / f"script-names-{self._rank}.pt")

    def read(
        self, folder: FilePath, ranks: int, device: torch.device, *, is_resized: bool, stoppers: Collection[Any] | None
    ) -> list[Path]:
        """Restore this rank's script variables from the files in `folder`. `ranks` is the world size that wrote them.

        If the world size has changed, return the paths of the values that differed between the old ranks, apart from
        DTensors. Otherwise return an empty list.

        When continuing after a pause, pass the objects that requested the pause, such as callbacks, as `stoppers`.
        State that would stop training again is then not restored. In all other cases pass None.
        """
        source = self._rank % ranks
        reveal = revealing()
        files = {
            rank: _rewritten(torch.load(folder / f"script-{rank}.pt", "cpu", weights_only=True, mmap=True), reveal)
            for rank in (range(ranks) if is_resized else {0, source})
        }
        rank_values = {path: _Stored(*(stored or files[0][path])) for path, stored in files[source].items()}
        all_values = [
            (rank, path, _Stored(*fields)) for rank, file in files.items() for path, fields in file.items() if fields
        ]
        file = folder / f"script-names-{source}.pt"
        names = _rewritten(torch.load(file, weights_only=True), reveal) if file.exists() else {}
        table = self._objects.table(complete=True, moved=names.get("moved", ()))
        changes = {}
        copied = set()
        kept = self._clock_readings(table)
        if stoppers is not None:
            ids = {*map(id, stoppers)}
            kept |= start_values.reasons_to_stop(
                {path: stored.packed for path, stored in rank_values.items()},
                {path for path, stored in rank_values.items() if stored.tensors},
                [path for path, identity in table.ids.items() if identity in ids],
            )
        rank_values = {path: stored for path, stored in rank_values.items() if path not in kept}
        self.missing_files = [name for name in names.get("files", ()) if not os.path.exists(name)]
        self._objects.changing |= self.state_dict()["changes"].keys()  # by callbacks that a resume calls again
        for path, stored in [
            *((path, shard) for _, path, shard in all_values if is_resized and shard.offsets),
            *rank_values.items(),
        ]:
            if _copy_in_place(table, path, stored):
                copied.add(path)
            else:
                changes[path] = stored.operation, unpack(stored.packed, stored.tensors, device)
        self._objects.changing -= copied | kept
        self.load_state_dict({"changes": changes, "defaults": [], **names})
        self._objects.drop_gathered_copies(copied)
        return [
            path for rank, path, value in all_values if is_resized and rank and not value.offsets and path not in kept
        ]

    def _clock_readings(self, table: Table) -> set[Path]:
        return {
            path
            for path, entry in table.entries.items()
            if start_values.is_clock_reading(entry.value, is_set_at_start=self._initial.get(path, (0,))[0] is None)
        }


def _rewritten(content: Any, rewrite: Callable[[str], str]) -> Any:
    """Apply `rewrite`, which conceals or reveals secrets, to the paths and packed values in a file's `content`."""
    if isinstance(content, dict):
        return {in_packed(key, rewrite): _rewritten(value, rewrite) for key, value in content.items()}
    return in_packed(content, rewrite)


def _is_partitioned(entry: Entry) -> bool:
    """Return whether a variable is a weight that DeepSpeed's ZeRO-3 has divided among the ranks."""
    return entry.kind is Kind.VALUE and isinstance(entry.value, Tensor) and hasattr(entry.value, "ds_tensor")


def _files_in(value: Any) -> Iterator[str]:
    """Yield the strings in `value` that are paths of existing files or folders.

    Lists and tuples are searched recursively. In a long one, only the last `MANY` items are checked.
    """
    if isinstance(value, list | tuple):
        for item in value[-MANY:]:
            yield from _files_in(item)
    elif type(value) is str and os.path.exists(value):
        yield value


def _compact(tensor: Tensor) -> Tensor:
    """Return a copy of `tensor` if it is a small view of a large storage, and otherwise `tensor` itself.

    This keeps files small, because `torch.save` always writes a view's whole storage.
    """
    return tensor if tensor.untyped_storage().nbytes() <= 2 * tensor.nbytes else tensor.to("cpu", copy=True)


def _copy_in_place(table: Table, path: Path, stored: _Stored) -> bool:
    """Copy a stored tensor into the script's tensor in place, which avoids a second copy on the device.

    Return False if that is not possible, so that the variable must be assigned instead.
    """
    entry = table.entries.get(path)
    value = unpack(stored.packed, stored.tensors)
    if entry is None or entry.kind is not Kind.VALUE or not all(map(torch.is_tensor, (entry.value, value))):
        return False
    if not (stored.offsets or entry.detail):
        return (stored.operation == OVERWRITE or path in table.weights) and overwrite(entry.value, value)
    target = entry.value.detach()
    origin = (0,) * value.dim()
    for dimension, (target_offset, stored_offset) in enumerate(
        zip(entry.detail or origin, stored.offsets or origin, strict=True)
    ):
        first = max(target_offset, stored_offset)
        end = min(target_offset + target.shape[dimension], stored_offset + value.shape[dimension])
        if end <= first:
            return True
        target = target.narrow(dimension, first - target_offset, end - first)
        value = value.narrow(dimension, first - stored_offset, end - first)
    target.copy_(value)
    return True
