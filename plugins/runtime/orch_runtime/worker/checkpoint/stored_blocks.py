"""Reading large tables from a checkpoint. Each worker reads only the ranges of rows (*blocks*) that it holds.

Every worker verifies small tables before it chooses a checkpoint. In a larger one, a damaged block is found only after
all workers have settled on a checkpoint. The worker that finds it asks the leader to record the damage
(:func:`damage_decision`), and exits. Training cannot continue without the block, so all other members exit, too. Their
replacements skip that checkpoint, and all others that need the same file. Each such restart rules out a checkpoint, so
it needs no limit, and does not count as a failed join.
"""

import hashlib
import logging
from collections.abc import Mapping, Sequence
from typing import cast

from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_exponential
from torch import Tensor

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, MalformedMessage, Unreachable
from orch_core.contracts.partitioned import BlockLayout, PartitionedState
from orch_runtime.checkpoints import block_bases, block_index, tensor_pool, verified_reads
from orch_runtime.checkpoints.block_index import block_name as block_name
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, ScriptEntries, TensorFileRow
from orch_runtime.worker.state.prepared import Prepared

PIECE = 4 << 20  # bytes per read; a few pieces are in memory at a time
SMALL_BYTES = 64 << 20  # for tables up to this total size, reading all blocks is faster than a restart
OUTAGE_S = 300.0  # how long a read is repeated while the store fails
LONGEST_PAUSE_S = 5.0  # between two attempts

logger = logging.getLogger(__name__)


class StoreOutage(ConfigurationError):
    """The error raised when a table cannot be loaded because the store keeps failing. The checkpoint may be intact."""


def block_blob(name: str, block: int, tensors: Sequence[Tensor]) -> Blob:
    """Pack the tensors of one block (range of rows) of the table `name` with a header, for sending or saving."""
    return Blob([None, block_name(name, block), [name, block]], tensors)


def block_in(unit: Blob) -> tuple[str, int] | None:
    """Return which block of an embedding table the serialized state `unit` holds, as (table name, block number).

    Returns None if `unit` holds an ordinary parameter's optimizer state instead.
    """
    optimizer, _, place = unit.header
    return cast("tuple[str, int]", tuple(place)) if optimizer is None else None


def damage_decision(checkpoint: str) -> str:
    """Return the key under which the leader records that `checkpoint` contains damaged table rows."""
    return f"@damaged {checkpoint}"


class StoredBlocks:
    """A reader for the tables in a checkpoint, which loads one block (range of rows) at a time.

    The constructor raises MalformedMessage if a block is missing from the manifest.
    """

    def __init__(self, store: CheckpointStore, checkpoint: str, manifest: Manifest) -> None:
        self.checkpoint = checkpoint
        self.layouts = block_index.layouts(manifest)
        self.are_small = block_index.total_bytes(manifest) <= SMALL_BYTES
        self._untrained = {name for name in self.layouts if block_index.is_untrained(manifest, name)}
        self._store = store
        self._sections = block_index.sections(store, manifest)

    def read_into(self, name: str, block: int, tensors: Sequence[Tensor]) -> None:
        """Read one block (range of rows) of the table `name` from the checkpoint into `tensors`.

        Raises MalformedMessage if the block is damaged, and StoreOutage if the store keeps failing.
        """
        for section, tensor in zip(self._sections[name, block], tensors, strict=True):
            assert tensor.is_contiguous()
            assert tensor.nbytes == section["bytes"]
            self._read_patiently(block_name(name, block), section, bytes_of(tensor))

    def load(self, name: str, block: int, state: PartitionedState[Tensor]) -> None:
        """Read one block of the table `name` into the script's `state`. Raises the errors of :meth:`read_into`.

        If the only copy of an untrained block is damaged, the script's initial rows replace it if they are the same.
        """
        try:
            self.read_into(name, block, state.tensors(block))
        except MalformedMessage as error:
            if not self._is_stored_once(name, block):
                raise
            state.initialize(block)
            hashes = [hashlib.sha256(bytes_of(tensor)).hexdigest() for tensor in state.tensors(block)]
            if hashes != [tensor_pool.sha256_of(section["key"]) for section in self._sections[name, block]]:
                raise
            logger.warning("event=block-taken-from-script why=%r", str(error))

    def _is_stored_once(self, name: str, block: int) -> bool:
        """Return whether all checkpoints share one copy of the block, so that an older one would be no better."""
        return name in self._untrained and "changes" in self._sections[name, block][0]

    def verify(self) -> None:
        """Verify the checksums of the blocks for which another checkpoint could step in, without keeping their rows.

        Raises MalformedMessage if a table is damaged, and StoreOutage if the store keeps failing.
        """
        for (name, block), sections in self._sections.items():
            for section in () if self._is_stored_once(name, block) else sections:
                self._read_patiently(block_name(name, block), section, None)

    def _read_patiently(self, label: str, section: TensorFileRow, target: memoryview | None) -> None:
        retrying = Retrying(
            retry=retry_if_exception_type((OSError, Unreachable)),
            wait=wait_exponential(multiplier=0.2, max=LONGEST_PAUSE_S),
            stop=stop_after_delay(OUTAGE_S),
            before_sleep=lambda _: logger.warning("event=block-read-repeated block=%r", label),
            reraise=True,
        )
        try:
            retrying(self._read, section, target)
        except MalformedMessage as error:
            raise MalformedMessage(f"{error}, at {label}") from error
        except (OSError, Unreachable) as error:
            raise StoreOutage(
                f"{label} of checkpoint {self.checkpoint} could not be read for {OUTAGE_S:.0f} s ({error}): resume "
                "the job when its store works again"
            ) from error

    def _read(self, section: TensorFileRow, target: memoryview | None) -> None:
        target = memoryview(bytearray(section["bytes"])) if target is None else target
        read_into = block_bases.read_into if "changes" in section else verified_reads.read_into
        read_into(self._store, section, target, PIECE)


def manifest_entries(prepared: Prepared) -> ScriptEntries:
    """Return the manifest fields that describe the tables whose rows are divided among the workers.

    The result is empty if the script has no such table.
    """
    entries: ScriptEntries = {}
    if prepared.partitioned:
        entries["compares_blocks"] = True
        entries["partitioned"] = {
            name: {
                "names": state.layout.names,
                "shape": state.layout.shape,
                "block_length": state.layout.block_length,
                "handle": prepared.name_of[id(state.handle)],
                "arrangement": state.arrangement,
            }
            for name, state in prepared.partitioned.items()
        }
    return entries


def check_layouts(prepared: Prepared, checkpoint: str, manifest: Manifest, dense: Mapping[str, Tensor]) -> None:
    """Raise ConfigurationError unless a checkpoint and the script divide the same tables into the same row ranges.

    `dense` has the checkpoint's other weights by name, and is used only for the error message.
    """
    saved = block_index.layouts(manifest)
    wanted = {name: state.layout for name, state in prepared.partitioned.items()}
    for name in [*saved, *wanted]:
        if saved.get(name) != wanted.get(name):
            in_checkpoint = _described(saved.get(name), is_dense=name in dense)
            in_script = _described(wanted.get(name), is_dense=name in prepared.names)
            raise _other_table(checkpoint, name, in_checkpoint, in_script)
        # A single merged table has no arrangement, so a script can replace it with a layer for several features.
        before, now = manifest["partitioned"][name].get("arrangement"), prepared.partitioned[name].arrangement
        if before and now and before != now:
            raise _other_table(checkpoint, name, f"arranged as ({before})", f"as ({now})")


def _other_table(checkpoint: str, name: str, in_checkpoint: str, in_script: str) -> ConfigurationError:
    return ConfigurationError(
        f"your script cannot resume from checkpoint {checkpoint}: {name} is {in_checkpoint} in the checkpoint and "
        f"{in_script} in your script; run the script that has written it, or begin a new job with the weights from "
        "`orch checkpoint export`"
    )


def _described(layout: BlockLayout | None, *, is_dense: bool) -> str:
    if layout is None:
        return "an ordinary parameter" if is_dense else "missing"
    state = " and ".join(layout.names[1:]) or "none"
    return f"a partitioned table (shape {layout.shape}, optimizer state: {state}, {layout.block_length} rows per block)"
