"""The pool of a checkpoint store: tensors that are stored once, and to which any number of checkpoints refer.

::

    tensors/SHA256-BYTES-NONCE              the bytes of one tensor
    tensors/SHA256-BYTES-NONCE.deleting     a mark: nobody may begin to refer to this tensor
    NAME/part-0-of-3.NONCE.references       the pooled tensors of one part of the checkpoint NAME

The pool has frozen tensors, and the bases of tables' blocks (:mod:`.block_bases`).

A worker lists the tensors that it needs in a *reference file*, by calling :func:`refer`. Once that call has returned,
those tensors are not deleted as long as the file exists. The file is deleted only with its checkpoint.

A *writer* saves a checkpoint, and a *sweeper* deletes unused tensors. They communicate only through the store, and each
may be killed or frozen between any two requests. As in Dekker's algorithm, each side announces itself before it looks
for the other:

* A writer writes its reference file. For each tensor that it wants to reuse, it then checks first that the tensor has
  no mark, and second that it exists. It uploads all other tensors under new keys.
* A sweeper marks a tensor, and then reads all reference files. If no file lists the tensor, it deletes first the
  tensor and then the mark.

If the reference file was written before the mark, the sweeper sees the file. Otherwise the writer sees the mark, or
finds the tensor gone. A new upload never reuses a key, so a delayed deletion cannot remove it. Listing the store need
not be atomic. It only has to return the keys that exist for the whole duration of the listing.
"""

import json
import re
import secrets
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import damage_notes
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.protocol.checkpoint.manifest_types import FileRow, TensorFileRow

POOL = "tensors/"
MARK = ".deleting"
REFERENCES = ".references"
PIECE = 8 << 20  # bytes that are copied at a time
_KEY = re.compile(rf"{POOL}([0-9a-f]{{64}})-(\d+)-[0-9a-f]{{12}}")


class Reference(NamedTuple):
    """A checkpoint's pointer to a frozen tensor, which is stored only once for all checkpoints.

    It has the tensor's store key, checksum, dtype and shape.
    """

    key: str
    crc32: int
    stored: str  # these three are as in `tensors.Stored`
    dims: tuple[int, ...]
    missing: str

    @property
    def file(self) -> TensorFileRow:
        """The key, size and checksum of the tensor's file."""
        return {"key": self.key, "bytes": size_of(self.key), "crc32": self.crc32}


@dataclass(frozen=True, slots=True)
class Content:
    """The checksums of a pooled tensor, and whether it contains NaN or infinity."""

    sha256: str
    crc32: int
    has_nan: bool
    is_finite: bool


@dataclass(frozen=True, slots=True)
class Referred:
    """The result of registering a checkpoint's frozen tensors in the store with :func:`refer`.

    It names the file that lists those tensors, and says which of them the caller must still upload.
    """

    file: FileRow  # the reference file
    keys: Mapping[str, str]  # the store key for each SHA-256
    new: frozenset[str]  # the SHA-256 of the tensors that the caller must upload


def size_of(key: str) -> int:
    """Return the size in bytes of a tensor that checkpoints share, which is encoded in its store key."""
    return int(key.split("-")[1])


def sha256_of(key: str) -> str:
    """Return the SHA-256 in the store key of a tensor that checkpoints share, or "" for any other kind of key."""
    match = _KEY.fullmatch(key)
    return match[1] if match else ""


def why_missing(key: str) -> str:
    """Return the error message for a file of a checkpoint that is not in the store."""
    advice = ": a checkpoint needs the folder `tensors` beside it, unless `orch checkpoint copy` has written it"
    return f"{key} is missing{advice if key.startswith(POOL) else ''}"


def reusable(store: CheckpointStore, avoided: Collection[str] = ()) -> dict[str, str]:
    """Return the key of a stored tensor for each SHA-256, leaving out `avoided` and tensors that are being deleted."""
    existing = {*store.list(POOL)}
    # The lowest key wins, so that writers that have uploaded one tensor at the same time agree afterwards.
    return {sha256_of(key): key for key in sorted(existing - _marked(existing) - {*avoided}, reverse=True)}


def refer(
    store: CheckpointStore,
    stem: str,
    sizes: Mapping[str, int],
    entries: Callable[[Mapping[str, str]], Mapping[str, Reference]],
    avoided: Collection[str] = (),
) -> Referred:
    """Write a file that lists the frozen tensors that one worker saves for a checkpoint.

    Such tensors are stored once for all checkpoints, and are not deleted while a file lists them. A tensor that is
    already in the store is reused, unless it is being deleted. The result says which tensors the caller must upload.

    Args:
        store: The store.
        stem: The beginning of the file's key.
        sizes: The number of bytes of each tensor, by its SHA-256.
        entries: Returns the file's entries, given the store key for each SHA-256.
        avoided: The keys of tensors that must not be reused.
    """
    usable = reusable(store, avoided)
    reused = {sha256: usable[sha256] for sha256 in sizes if sha256 in usable}
    while True:
        keys = {sha256: f"{POOL}{sha256}-{size}-{secrets.token_hex(6)}" for sha256, size in sizes.items()} | reused
        file = f"{stem}.{secrets.token_hex(6)}{REFERENCES}"
        data = json.dumps(entries(keys)).encode()
        store.put(file, data)
        marked = _marked(store.list(POOL))
        safe = {*store.list(POOL)} - marked
        if safe.issuperset(reused.values()):
            row: FileRow = {"key": file, "bytes": len(data), "crc32": zlib.crc32(data)}
            return Referred(row, keys, frozenset(sizes.keys() - reused.keys()))
        reused = {sha256: key for sha256, key in reused.items() if key in safe}
        store.delete(file)


def references(store: CheckpointStore, file: FileRow | None) -> dict[str, Reference]:
    """Read a list of the pooled tensors that one worker has saved for a checkpoint.

    `file` is the manifest's entry for that list, if there is one. The result maps each tensor's name in the checkpoint
    to its location in the store.

    Raises MalformedMessage if the list is missing or damaged.
    """
    if file is None:
        return {}
    try:
        data = store.get(file["key"])
    except KeyError as error:
        raise MalformedMessage(f"{file['key']} is missing") from error
    if zlib.crc32(data) != file["crc32"]:
        raise damage_notes.report(store, {"key": file["key"], "bytes": file["bytes"], "crc32": file["crc32"]})
    return msgspec.json.decode(data, type=dict[str, Reference])


class Sweeper:
    """A garbage collector that deletes shared tensors once no checkpoint uses them.

    It caches the files that list each checkpoint's shared tensors, because they never change.
    """

    def __init__(self, store: CheckpointStore) -> None:
        self._store = store
        self._files: dict[str, frozenset[str]] = {}

    def sweep(self) -> None:
        """Delete the separately stored frozen tensors that no checkpoint uses any more.

        A marker file announces each deletion. If an earlier, interrupted call has left a marker for an unused tensor,
        that marker is deleted, too. A tensor stays if it can stand in for a missing or damaged one that is in use.
        """
        existing = {*self._store.list(POOL)}
        unused = {match[0] for key in existing if (match := _KEY.match(key))}
        in_use = self._in_use() if unused else set()
        noted = damage_notes.noted(existing)
        lost = {sha256_of(key) for key in in_use if key in noted or key not in existing}
        lost -= {sha256_of(key) for key in (in_use & existing) - noted}
        if not (unused := {key for key in unused - in_use if sha256_of(key) not in lost}):
            return
        for_each(lambda key: self._store.put(f"{key}{MARK}", b""), sorted(unused))
        # The mark of a tensor that is in use after all must stay: another sweeper may rely on it.
        deleted = unused - self._in_use()
        for_each(self._delete, sorted(deleted))
        for_each(lambda key: damage_notes.withdraw(self._store, key), sorted(deleted & noted))

    def restore(self, keys: Iterable[str]) -> None:
        """Repair checkpoints whose shared tensors are missing, by copying stored tensors with the same SHA-256.

        `keys` is a listing of the store. Only complete checkpoints are repaired. The copies are not verified here,
        because their checksums are checked whenever they are read.
        """
        existing = {*keys}
        users = self.users(existing)
        wanted = set[str]().union(*(named for name, named in users.items() if f"{name}/manifest.json" in existing))
        sources = {sha256_of(key): key for key in wanted & existing}
        for key in sorted(wanted - existing):
            if source := sources.get(sha256_of(key)):
                pieces = (self._store.get(source, at, at + PIECE) for at in range(0, size_of(key), PIECE))
                self._store.put(key, SizedChunks(pieces, size_of(key)))

    def users(self, keys: Iterable[str]) -> dict[str, set[str]]:
        """Map each checkpoint's name to the keys of the shared tensors that it uses. `keys` lists the whole store."""
        files = [key for key in keys if key.endswith(REFERENCES)]
        self._files = dict(zip(files, for_each(self._named_in, files), strict=True))
        by_checkpoint: dict[str, set[str]] = {}
        for file, named in self._files.items():
            by_checkpoint.setdefault(file.partition("/")[0], set()).update(named)
        return by_checkpoint

    def _in_use(self) -> set[str]:
        return set[str]().union(*self.users(self._store.list("")).values())

    def _named_in(self, file: str) -> frozenset[str]:
        """Return the keys in `file`, which lists the shared tensors that a checkpoint uses.

        The file is searched with a regular expression instead of being parsed, so that a damaged file causes no error.
        """
        if known := self._files.get(file):
            return known
        try:
            text = self._store.get(file).decode(errors="replace")
        except KeyError:
            return frozenset()
        return frozenset(match[0] for match in _KEY.finditer(text))

    def _delete(self, key: str) -> None:
        self._store.delete(key)
        self._store.delete(f"{key}{MARK}")


def _marked(keys: Iterable[str]) -> set[str]:
    return {key.removesuffix(MARK) for key in keys if key.endswith(MARK)}
