"""The blocks that this process holds of one set of partitioned weights, such as an embedding table.

The script's thread updates these blocks, while other workers may read them at any time.
"""

import hashlib
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from torch import Tensor

from orch_core.contracts.partitioned import PartitionedState
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.worker.block_commit import BlockVersions
from orch_runtime.worker.state.changed_rows import ChangedRows

type Message = Sequence[Tensor]


class HeldBlocks:
    """The blocks that this process holds of one set of partitioned weights, such as an embedding table.

    `state` contains the weights, and `name` is their name. Only the script's thread changes the blocks.

    Every block also has a job-wide index that counts through all sets. `first` is that index for this set's block 0.
    """

    def __init__(self, name: str, state: PartitionedState[Tensor], first: int, undo_bytes: int) -> None:
        self.name = name
        self.state = state
        self.first = first
        self.changes = ChangedRows(state.layout)
        self._undo_bytes = undo_bytes
        self._versions = BlockVersions[Message](undo_bytes)
        self._dropped: set[int] = set()  # their memory is not freed yet
        self._hashes: dict[int, str] = {}  # of the weights in the current version
        self._lock = threading.Lock()

    @property
    def version(self) -> int:
        """The number of updates of these weights so far. A worker counts them even if it holds none of the weights."""
        return self._versions.version

    @property
    def blocks(self) -> frozenset[int]:
        return self._versions.blocks

    def has(self, block: int) -> bool:
        """Return whether `block` is in this process's memory, with its current values."""
        return bool(self._versions.readable(self.version, (block,)))

    # ---------------------------------------------------------------- the script's thread

    def restart(self, version: int) -> None:
        """Drop all blocks of weights that this worker holds, and set the count of updates to `version`.

        This is needed when the worker receives a training state from another step.
        """
        with self._lock:
            self._dropped |= self.blocks
            self._hashes = {}
            self._versions = BlockVersions(self._undo_bytes)
            self._versions.version = version

    def install(self, block: int, fill: Callable[[], None]) -> None:
        """Load one `block` of the weights by calling `fill`, and then let other workers read it.

        `fill` must write the block's current values into the block's memory.
        """
        self.drop(block)
        self.changes.forget(block)
        fill()
        with self._lock:
            self._dropped.discard(block)
            self._versions.add(block)

    def drop(self, block: int) -> None:
        """Stop updating a `block` of weights, and stop sending it to other workers.

        Its memory is not freed yet, because a checkpoint may still be being written from it.
        """
        with self._lock:
            self._versions.discard(block)
            self._dropped.add(block)

    def free_dropped(self) -> None:
        """Free the memory of the blocks of weights that this worker no longer holds.

        A snapshot of the training state may refer to that memory, so call this only when no snapshot is in use.
        """
        while self._dropped:
            self.state.drop(self._dropped.pop())

    def update(self, gradient: Message | None, factor: float, options: Mapping[str, Any]) -> None:
        """Apply `gradient` times `factor` to the blocks of weights that this worker holds, and count the update.

        A worker that holds no blocks only counts the update, and may pass None as the gradient.
        """
        if not (blocks := self.blocks):
            self.restart(self.version + 1)
            return
        assert gradient is not None
        own_gradient = self.state.select(gradient, blocks)
        self.changes.mark(self.state.changed_rows(own_gradient))
        with self._lock:
            undo = self.state.update(own_gradient, factor, options, self.version + 1)
            self._versions.advance(undo, sum(tensor.nbytes for tensor in undo))
            self._hashes = {}

    # ---------------------------------------------------------------- any thread

    def read(self, version: int, blocks: Collection[int], request: Message) -> Blob:
        """Answer a `request` to read weights, with the values that they had after `version` updates.

        The answer covers only the `blocks` for which this worker has those values. Its header lists these blocks.
        """
        with self._lock:
            if not (readable := self._versions.readable(version, blocks)):
                return Blob({"blocks": []})
            answer = self.state.answer(self.state.select(request, readable), self._versions.undo_to(version))
        return Blob({"blocks": readable}, answer)

    def hash(self, version: int, blocks: Collection[int]) -> Blob:
        """Return a message with the SHA-256 of each of the given `blocks` of weights that this worker holds.

        `version` is the number of updates that the asking worker expects. If this worker's count differs, the message
        contains no hashes.
        """
        with self._lock:
            present = self._versions.readable(version, blocks) if version == self.version else []
            for block in present:
                if block not in self._hashes:
                    self._hashes[block] = hashlib.sha256(bytes_of(self.state.tensors(block)[0])).hexdigest()
            return Blob({"blocks": present, "hashes": [self._hashes[block] for block in present]})
