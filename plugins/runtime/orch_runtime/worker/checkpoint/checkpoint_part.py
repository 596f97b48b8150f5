"""One member's share of a checkpoint, between the choice of its tensors and their writing.

:mod:`.storage_format` describes the files that it becomes.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any

import torch
from torch import Tensor

from orch_runtime.checkpoints import block_index, manifests
from orch_runtime.dataplane.tensors.buffer_pool import laid_out, room_for
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.checkpoint.manifest_types import (
    DraftManifest,
    PackedState,
    ReferencesRow,
)
from orch_runtime.protocol.checkpoint.part_writers import Writers
from orch_runtime.worker.checkpoint import finite_check
from orch_runtime.worker.checkpoint.stored_blocks import block_in
from orch_runtime.worker.state import tensor_pieces
from orch_runtime.worker.state.changed_rows import Increment

Place = tuple[str, int]  # a table's name, and the number of one of its blocks


@dataclass(frozen=True, slots=True)
class Part:
    """One member's share of a checkpoint: the tensors to write, and the metadata for the manifest."""

    name: str  # of the checkpoint
    save_request: int  # the number of the newest save request that the members have accepted
    writers: Writers
    tensors: Mapping[str, Tensor]  # except for those in `live`, they must not change before they are written
    shards: Sequence[PackedState]  # per shard with strategy state: its header and tensor keys
    manifest: DraftManifest
    apart: Sequence[PackedState] = ()  # like `shards`, for sharded optimizer state
    names: Sequence[str] = ()  # of the models' tensors: parameters, then buffers
    requires_grad: Sequence[bool] = ()  # of the parameters
    last: bool = False  # this is the final checkpoint
    ready: Any = None  # the device's event after which `tensors` may be read
    rank: int = 0  # the local rank of the process that writes `tensors`
    ranks: int = 1  # the processes of each member
    offsets: Mapping[str, Sequence[int]] = field(default_factory=dict)  # of each local shard in its whole tensor
    alone: int = 0  # counts a worker's attempts to save the state by itself before it exits; 0: this is not one
    is_tagged: bool = False  # the plain file names are reserved for another save of the same step
    pooled: Sequence[str] = ()  # the keys of the tensors that belong into the store's pool
    pooled_size: int = 0  # the bytes of those tensors in all parts together
    fingerprints: Mapping[str, bytes] = field(default_factory=dict)  # of pooled tensors, if the script continues
    live: Collection[str] = ()  # the pooled tensors that are not copied, although the script continues
    ends_training: bool = False  # the script's loops are over, and nothing urges the process to exit
    state_digest: int | None = None  # of all of this process's tensors, in a final checkpoint with several parts
    others_digest: int | None = None  # with `state_digest`: of the rest of its state, unless the job is being stopped
    block_digests: Sequence[int] = ()  # with `state_digest`: see `block_comparison`
    agreed_at: int | None = None  # with `state_digest`: the global step at which the members' states were last equal
    alignment: int | None = None  # see `Snapshot.alignment`
    blocks: Mapping[Place, Sequence[str]] = field(default_factory=dict)  # their keys, the last in `tensors`
    increments: Mapping[Place, Increment] = field(default_factory=dict)  # of the `blocks` that may use a base
    #: `BaseWriter` sets these three. The blocks that do use a base move from `blocks` to `changes`, with the keys of
    #: their changed rows' indices and values. Those follow the whole blocks in `tensors`.
    changes: Mapping[Place, Sequence[str]] = field(default_factory=dict)
    bases: ReferencesRow | None = None
    spoilt: str = ""  # the name of a table with a base that is not finite
    spare: Mapping[str, Blob] = field(default_factory=dict)  # `Snapshot.spare` by name, in a final checkpoint
    #: The number of a further file with spare units. 0 marks the substitute for a dead member's part, which lacks that
    #: member's units. Its tensors get a file of their own, because the member may only be frozen, and write later.
    extra: int | None = None

    @property
    def is_first(self) -> bool:
        """Whether this checkpoint data belongs to local rank 0 of the first member.

        That process has the extra task of deleting old checkpoints from the store.
        """
        return self.writers.index == 0 and self.rank == 0

    @property
    def save_number(self) -> int:
        """The sequence number of this checkpoint.

        Requests for checkpoints are numbered, and a checkpoint normally has the number of its request. The final
        checkpoint is written without a request, so it gets the last request's number plus one.
        """
        return self.save_request + self.last

    @property
    def tag(self) -> str:
        """A label for file names, such as "save-7", that distinguishes this save from other saves of the same step."""
        return f"alone-{self.alone}" if self.alone else f"save-{self.save_number}"

    @property
    def all_keys(self) -> list[str]:
        """The store keys of the files that all members and local ranks write for this save."""
        files = product(range(self.writers.count), ("json", "safetensors"), range(self.ranks))
        return [self.key(*file) for file in files]

    @property
    def block_keys(self) -> list[str]:
        """The keys of the tensors that hold this member's blocks of table rows, in their order in the file."""
        return [key for keys in (*self.blocks.values(), *self.changes.values()) for key in keys]

    def with_units(self, units: Iterable[Blob]) -> Part:
        """Return this share of a checkpoint with `units`, pieces of state that only some members hold, added to it.

        Each unit is a block of a table's rows, or the optimizer state of one parameter.
        """
        tensors = {**self.tensors}
        apart = [*self.apart]
        blocks = {**self.blocks}
        for unit in units:
            place = block_in(unit)
            if place is None:
                keys = [f"optimizer/{unit.header[1]}/{index}" for index in range(len(unit.tensors))]
                apart.append((unit.header, keys))
            else:
                keys = blocks[place] = [block_index.tensor_key(*place, index) for index in range(len(unit.tensors))]
            tensors |= dict(zip(keys, unit.tensors, strict=True))
        return replace(self, tensors=tensors, apart=apart, blocks=blocks)

    def with_increments(self, decide: Callable[[str, list[int]], Mapping[int, Increment]]) -> Part:
        """Return this part with the `increments` that `decide` returns for each table's name and blocks."""
        by_table: dict[str, list[int]] = {name: [] for name in self.manifest.get("partitioned", ())}
        for name, block in self.blocks:
            by_table[name].append(block)
        decided = ((name, decide(name, blocks)) for name, blocks in by_table.items())
        return replace(self, increments={(name, block): one for name, each in decided for block, one in each.items()})

    def with_changes(self, increments: Mapping[Place, Increment]) -> Part:
        """Return this part with only the changed rows of the blocks in `increments`, whose bases are in the store."""
        tensors = {**self.tensors}
        changes: dict[Place, Sequence[str]] = {}
        for place, increment in increments.items():
            values = {key: tensors.pop(key) for key in self.blocks[place]}
            changes[place] = ()
            if (rows := increment.rows) is not None and len(rows):
                if increment.keeps_whole:
                    values = {key: tensor.index_select(0, rows) for key, tensor in values.items()}
                changed = {block_index.tensor_key(*place, "rows"): rows, **values}
                tensors |= changed
                changes[place] = [*changed]
        blocks = {place: keys for place, keys in self.blocks.items() if place not in increments}
        return replace(self, tensors=tensors, blocks=blocks, increments={}, changes=changes)

    def as_extra(self, number: int, units: Iterable[str]) -> Part:
        """Return the contents of an extra checkpoint file, for state that a dead member should have written.

        `units` names the table blocks or optimizer states to include. `number` goes into the file's name.
        """
        empty = replace(self, tensors={}, shards=(), apart=(), blocks={}, pooled=(), spare={}, extra=number)
        return replace(empty, increments={}).with_units(self.spare[name] for name in units)

    def extra_keys(self, stored_keys: Iterable[str]) -> list[str]:
        """Return those `stored_keys` that are extra JSON files of this save, written to fill in for dead members."""
        prefixes = tuple(self.key(index, "extra-") for index in range(self.writers.count))
        return sorted(key for key in stored_keys if key.endswith(".json") and key.startswith(prefixes))

    def copied(self, memory: Callable[[int], Tensor]) -> Part:
        """Return this share of a checkpoint with its tensors copied, so that training can change the originals.

        The callback `memory` allocates a buffer of the given size. The frozen tensors listed in `self.live` are not
        copied, because they are not expected to change.

        For the final checkpoint, table rows are not copied either, because the previous checkpoint's copy may still
        occupy the memory. The script waits until they are written. Of a block that relies on its base, only the changed
        rows are copied.
        """
        uncopied = {*self.live, *(self.block_keys if self.last else ())}
        sources = {key: tensor for key, tensor in self.tensors.items() if key not in uncopied}
        rows_of = {
            key: increment.rows
            for place, increment in self.increments.items()
            if increment.rows is not None and not increment.keeps_whole
            for key in self.blocks[place]
        }
        shaped = [tensor[: len(rows_of[key])] if key in rows_of else tensor for key, tensor in sources.items()]
        copies = dict(zip(sources, laid_out(shaped, memory(room_for(shaped))), strict=True))
        for key, copy in copies.items():
            if key in rows_of:
                torch.index_select(sources[key], 0, rows_of[key], out=copy)
            else:
                tensor_pieces.copy(sources[key], copy)
        return replace(self, tensors={**self.tensors, **copies})

    @property
    def inline(self) -> dict[str, Tensor]:
        """The tensors that this process writes into its own safetensors file for the checkpoint.

        This excludes the frozen tensors that are stored separately, once for all checkpoints.
        """
        pooled = {*self.pooled}
        return {key: tensor for key, tensor in self.tensors.items() if key not in pooled}

    @property
    def file_size(self) -> int:
        """The bytes of the tensors in this process's safetensors file, without the blocks that go into the pool."""
        bases = {key for place, one in self.increments.items() if one.rows is None for key in self.blocks[place]}
        return sum(tensor.nbytes for key, tensor in self.inline.items() if key not in bases)

    @property
    def checked_weights(self) -> dict[str, tuple[str, bool]]:
        """The weights to check for NaN and infinity: a map from tensor key to (name, whether infinity is allowed)."""
        weights = finite_check.weights(self.names, self.requires_grad)
        checked = {f"{manifests.WEIGHTS}{name}": (name, may_be_infinite) for name, may_be_infinite in weights.items()}
        for name, block in (*self.blocks, *self.changes):
            may_be_infinite = weights[self.manifest["partitioned"][name]["handle"]]
            checked[block_index.tensor_key(name, block, 0)] = name, may_be_infinite
        return checked

    @property
    def stem(self) -> str:
        """The store key of this process's files, without their extensions."""
        return self.key(self.writers.index, "").removesuffix(".")

    @property
    def size(self) -> int:
        """The total size of the part's tensors in bytes."""
        return sum(tensor.nbytes for tensor in self.tensors.values())

    def key(self, index: int, kind: str, rank: int | None = None) -> str:
        """Return the store key of a file that member number `index` writes for this checkpoint.

        `kind` is the file extension. `rank` selects one of that member's processes, and defaults to this process's
        local rank.
        """
        save = f".{self.tag}" if self.is_tagged or self.ranks > 1 else ""
        process = f".rank-{self.rank if rank is None else rank}" if self.ranks > 1 else ""
        return f"{self.name}/part-{index}-of-{self.writers.count}{save}{process}.{kind}"
