"""Writing frozen tensors to the *pool*, the area of a store that checkpoints share.

While training pauses for a checkpoint, the script's thread takes a quick hash (*fingerprint*) of each frozen tensor. It
copies a tensor only if the store does not have it yet and it may change soon. The uncopied tensors are called *live*.

The background writer reads a live tensor, if it needs the values, while training continues. It then compares what it
has read with the fingerprint. So a tensor that changes meanwhile makes the checkpoint fail, but never corrupts it.

:mod:`orch_runtime.checkpoints.tensor_pool` describes how the pool is stored.
"""

import hashlib
import logging
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from itertools import accumulate
from typing import Any

from torch import Tensor

from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks
from orch_runtime.checkpoints import damage_notes, tensor_pool
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.checkpoints.tensor_pool import Content, Reference
from orch_runtime.dataplane.tensors.side_stream import SideStream
from orch_runtime.protocol.checkpoint.manifest_types import TensorFileRow
from orch_runtime.worker.checkpoint import finite_check
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.pool_checks import RereadSchedule, check_exists, is_damaged
from orch_runtime.worker.checkpoint.storage_format import Pooled
from orch_runtime.worker.state import tensor_pieces
from orch_runtime.worker.state.fingerprints import Fingerprints
from orch_runtime.worker.state.tensorfile import stored_as

COPIED_BYTES = 64 << 20  # new tensors up to this total are copied, even if they are not expected to change
AT_ONCE = 4  # tensors that are hashed, written or read at the same time

Check = Callable[[], None]

logger = logging.getLogger(__name__)


class TensorChanged(Exception):
    """The error raised when training changes a supposedly frozen tensor before the writer thread has saved it."""

    def __init__(self, key: str) -> None:
        super().__init__(
            f"{key} is not trained, but has changed while it was being stored; the next checkpoint copies it first"
        )


class PoolWriter:
    """A writer that uploads frozen tensors only once, to an area of the store that checkpoints share (the *pool*).

    `warn` reports damaged tensors to the user.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._fingerprints = Fingerprints()
        self._initial: Collection[bytes] = ()  # the fingerprints at this process's first step
        self._stored: Mapping[bytes, Content] = {}  # of the newest part that was written, by fingerprint
        self._learned: dict[bytes | None, Content] = {}  # the results of `learn`, by fingerprint
        self._rereads = RereadSchedule()
        self._previous_file = ""  # the newest reference file

    # ---------------------------------------------------------------- the script's thread

    def observe(self, pooled: Collection[Tensor]) -> None:
        """Take a quick hash of each of the frozen tensors `pooled` at the first step, if they are large in total.

        If a tensor still has the same hash at a checkpoint, it is unlikely to change soon. It can then be written
        during training without being copied first.
        """
        if sum(tensor.nbytes for tensor in pooled) > COPIED_BYTES:
            self._initial = {*map(self._fingerprints.of, pooled)}

    def fingerprinted(self, part: Part, *, may_fail: bool) -> Part:
        """Take a quick hash of each frozen tensor in `part`, and decide which can be saved without copying them first.

        Returns `part`, this worker's share of a checkpoint, with the hashes and that choice filled in.

        If an uncopied tensor changes while it is written, the checkpoint fails. Pass `may_fail=True` if that is
        acceptable, because another checkpoint can follow. Otherwise every tensor that is not stored yet must be copied.
        """
        fingerprints = {key: self._fingerprints.of(part.tensors[key]) for key in part.pooled}
        live = {key for key, fingerprint in fingerprints.items() if fingerprint in self._stored}
        steady = [key for key in fingerprints if may_fail and key not in live and fingerprints[key] in self._initial]
        steady.sort(key=lambda key: part.tensors[key].nbytes)  # small ones are cheap to copy, and as likely to change
        totals = accumulate(part.tensors[key].nbytes for key in steady)
        live |= {key for key, total in zip(steady, totals, strict=True) if total > COPIED_BYTES}
        return replace(part, fingerprints=fingerprints, live=live)

    # ---------------------------------------------------------------- the writer thread

    def learn(self, tensor: Tensor, ready: Any) -> None:
        """Compute a frozen tensor's checksums in advance, so that the next checkpoint takes less time.

        `ready` is a device event, such as a CUDA event. The tensor is read only after that event has completed.
        """
        try:
            SideStream(tensor.device).after(None if tensor.is_cpu else ready)
            fingerprint, content = self._measure(tensor, lambda: None, is_live=True)
            self._learned[fingerprint] = content
        except RuntimeError as error:  # of the device, which the script's thread reports
            logger.warning("event=pooled-tensor-not-hashed why=%r", str(error))

    def write(self, store: CheckpointStore, part: Part, check: Check, find_room: Callable[[int], None]) -> Pooled:
        """Upload the frozen tensors of `part` that the store lacks, and write the file that lists all of them.

        The callback `check` is called for each chunk of data, and may raise to abort. The callback `find_room` is told
        how many bytes will be uploaded.

        Raises TensorChanged if training has changed a tensor, and MalformedMessage if the checkpoint has been deleted
        meanwhile. Errors of the store propagate.
        """
        try:
            return self._write(store, part, check, find_room) if part.pooled else Pooled()
        except TensorChanged:
            self._initial = ()
            self._stored = {}
            raise

    def _write(self, store: CheckpointStore, part: Part, check: Check, find_room: Callable[[int], None]) -> Pooled:
        identified = for_each(lambda key: self._identify(part, key, check), part.pooled, AT_ONCE)
        contents = {key: content for key, (_, content) in zip(part.pooled, identified, strict=True)}
        holders = {content.sha256: key for key, content in contents.items()}
        sizes = {sha256: part.tensors[key].nbytes for sha256, key in holders.items()}

        def entries(keys: Mapping[str, str]) -> dict[str, Reference]:
            return {k: Reference(keys[c.sha256], c.crc32, *stored_as(part.tensors[k])) for k, c in contents.items()}

        def upload(sha256: str) -> None:
            verified = _verified_pieces(part, holders[sha256], sha256, check)
            store.put(referred.keys[sha256], SizedChunks(verified, sizes[sha256]))

        def repair(sha256: str) -> None:
            row: TensorFileRow = {
                "key": referred.keys[sha256],
                "bytes": sizes[sha256],
                "crc32": contents[holders[sha256]].crc32,
            }
            if is_damaged(store, row, check):
                check_exists(store, part, referred.file["key"])  # otherwise a sweeper may have deleted the tensor
                upload(sha256)  # under the same key, which repairs the earlier checkpoints, too
                damage_notes.withdraw(store, row["key"])
                self._warn(f"the stored copy of {holders[sha256]} was damaged, and is repaired: check the store")

        referred = tensor_pool.refer(store, part.stem, sizes, entries)
        if added := sum(sizes[sha256] for sha256 in referred.new):
            self._report_lost(store, referred.new, holders)
            find_room(added)
        for_each(upload, sorted(referred.new), AT_ONCE)
        due = self._rereads.due(part, [key for sha256, key in referred.keys.items() if sha256 not in referred.new])
        for_each(repair, [*map(tensor_pool.sha256_of, due)], AT_ONCE)
        check_exists(store, part, referred.file["key"])

        fresh = [*due, *(referred.keys[sha256] for sha256 in referred.new)]
        self._rereads.record(fresh, {*referred.keys.values()}.__contains__)
        self._stored = dict(identified)
        self._previous_file = referred.file["key"]
        total = sum(part.tensors[key].nbytes for key in part.pooled)
        return Pooled(
            {**referred.file, "pooled_bytes": total, "added_bytes": added}, _non_finite_weight(part, contents)
        )

    def _identify(self, part: Part, key: str, check: Check) -> tuple[bytes, Content]:
        """Return two things for the frozen tensor `key`: a quick hash, and the checksums that are saved with it.

        The checksums are slow to compute, so they are cached under the quick hash. Raises TensorChanged if training has
        modified the tensor since the checkpoint was taken.
        """
        tensor = part.tensors[key]
        SideStream(tensor.device).after(None if tensor.is_cpu else part.ready)
        fingerprint = part.fingerprints.get(key) or self._fingerprints.of(tensor)
        check()
        if (known := self._stored.get(fingerprint) or self._learned.get(fingerprint)) is not None:
            return fingerprint, known
        read_fingerprint, content = self._measure(tensor, check, is_live=key in part.live)
        if read_fingerprint not in (None, fingerprint):
            raise TensorChanged(key)
        return fingerprint, content

    def _measure(self, tensor: Tensor, check: Check, *, is_live: bool) -> tuple[bytes | None, Content]:
        """Read a tensor once, and return a quick hash for detecting changes, and the checksums to store with it.

        `is_live` is true if training could change the tensor meanwhile. Otherwise the quick hash is None.
        """
        sha256 = hashlib.sha256()
        crc32 = 0
        has_nan = False
        is_finite = True

        def measured() -> Iterator[Tensor]:
            nonlocal crc32, has_nan, is_finite
            for piece in _private_pieces(tensor, check):
                sha256.update(data := tensor_pieces.as_bytes(piece).numpy().data)
                crc32 = zlib.crc32(data, crc32)
                if finite_check.is_non_finite(piece):
                    has_nan = has_nan or finite_check.is_non_finite(piece, may_be_infinite=True)
                    is_finite = False
                yield piece

        pieces = measured()
        fingerprint = self._fingerprints.of_pieces(tensor, pieces) if is_live else None
        for _ in pieces:
            pass
        return fingerprint, Content(sha256.hexdigest(), crc32, has_nan, is_finite)

    def _report_lost(self, store: CheckpointStore, new: Collection[str], holders: Mapping[str, str]) -> None:
        """Warn if the store has lost a shared tensor that this process's previous checkpoint still needs."""
        again = [key for key in self._rereads.intact if tensor_pool.sha256_of(key) in new]
        if again and (lost := {*again} - {*store.list(tensor_pool.POOL)}) and self._previous_file in store.list(""):
            name = holders[tensor_pool.sha256_of(min(lost))]
            self._warn(f"the stored copy of {name} has been deleted: it is stored anew")


def _private_pieces(tensor: Tensor, check: Check) -> Iterator[Tensor]:
    """Yield a tensor in chunks. Each is a copy on the CPU, so later writes by the script cannot affect it."""
    for piece in tensor_pieces.split(tensor):
        check()
        yield piece.to("cpu", copy=True).contiguous()


def _verified_pieces(part: Part, key: str, sha256: str, check: Check) -> Iterator[bytes]:
    """Yield a tensor's bytes. If they do not have the hash `sha256`, raise at the end, which cancels their upload."""
    digest = hashlib.sha256()
    tensor = part.tensors[key]
    SideStream(tensor.device).after(None if tensor.is_cpu else part.ready)
    for piece in _private_pieces(tensor, check):
        digest.update(data := tensor_pieces.as_bytes(piece).numpy().data)
        yield data  # type: ignore[misc]  # a memoryview works like bytes
    if digest.hexdigest() != sha256:
        raise TensorChanged(key)


def _non_finite_weight(part: Part, contents: Mapping[str, Content]) -> str:
    """Return the name of a frozen weight that is not finite, or "" if there is none."""
    for key, (name, may_be_infinite) in part.checked_weights.items():
        if key in contents and (contents[key].has_nan if may_be_infinite else not contents[key].is_finite):
            return name
    return ""
