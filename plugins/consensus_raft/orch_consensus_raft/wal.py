"""The write-ahead log: a single file with a replica's persistent Raft state.

The file is a sequence of records. The first holds the format, the replica id and the log's random id (disk id). Each
other record holds one batch of changes, written with one ``write`` and one ``fdatasync``. So only the last record can
be incomplete, after a crash before the sync. Such a record was never acknowledged and is discarded. A damaged record
that is followed by an intact one was synced and corrupted later. Its content cannot be recovered, and a replica that
forgets a vote can elect a second leader, so such a log is refused.

A record is ``magic, size, checksum of both, checksum of the body, body``. The header has its own checksum so that a
damaged size cannot make the rest of the file look like an incomplete tail.

A file that has grown large is rewritten with only the snapshot and the uncommitted entries, by syncing a temporary
file, renaming it and syncing the folder. A file that is deleted while its replica runs is rewritten from memory in the
same way. A failed write or sync is never retried, because the kernel may drop a page that failed to sync and then treat
it as clean. The log is then unusable until it is reopened.

**A full disk** is the only write error that the log survives. Two spare files, the *reserves*, are preallocated beside
the log. When a write finds no room, the whole state is written from memory over a reserve, padded with zeros, and
synced. The log's name then becomes a hard link to that reserve, and later records overwrite the zeros. The reserve that
is the log is never the one to be overwritten, so the two take turns until there is room again. This needs no new block,
except on a copy-on-write file system.
"""

import contextlib
import errno
import fcntl
import json
import logging
import os
import secrets
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from orch_consensus_raft.events import Persist
from orch_consensus_raft.log import Log
from orch_consensus_raft.messages import (
    EMPTY_SNAPSHOT,
    LEGACY_DISK,
    DiskId,
    Entry,
    HardState,
    PersistentState,
    Reader,
    decode_update,
    encode_update,
)
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import CoordinatorId
from orch_core.filesystem import exists, flush_folder, is_full

FORMAT = 3
FORMAT_WITHOUT_LEARNERS = 2  # the format of earlier releases whose configurations have only voters
FORMAT_WITHOUT_DISK_IDS = 1  # the format of earlier releases, without disk ids and configurations
REWRITE_BYTES = 2 * 1024 * 1024  # the file is compacted once it exceeds both this size and the next limit
REWRITE_FACTOR = 8  # the size limit as a multiple of the largest document
RESERVE_BYTES = 512 * 1024  # a reserve file's minimum size
RESERVE_FACTOR = 4  # the same minimum, in documents

_HEAD = struct.Struct("!8sQII")
_SIZE = struct.Struct("!Q")
_CRC32C_MAGIC = b"\xf0Raft\x01c\n"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Framing:
    """A record format of the write-ahead log: a magic prefix and the checksum function that it identifies.

    Every record starts with the bytes `magic`. They are not valid text and are unlikely to occur in the stored data, so
    a search for them finds the intact records after a damaged one.
    """

    magic: bytes
    checksum: Callable[[bytes], int]

    def record(self, body: bytes) -> bytes:
        size = _SIZE.pack(len(body))
        head = _HEAD.pack(self.magic, len(body), self.checksum(self.magic + size), self.checksum(body))
        return head + body

    def body_at(self, data: bytes, offset: int) -> bytes | None:
        """Return the body of the intact record at `offset`, or None if there is none."""
        head = data[offset : offset + _HEAD.size]
        if len(head) < _HEAD.size:
            return None
        magic, size, head_sum, body_sum = _HEAD.unpack(head)
        if magic != self.magic or head_sum != self.checksum(magic + _SIZE.pack(size)):
            return None
        body = data[offset + _HEAD.size : offset + _HEAD.size + size]
        return body if len(body) == size and self.checksum(body) == body_sum else None

    def split(self, data: bytes) -> tuple[list[bytes], int]:
        """Return the bodies of the leading intact records, and the offset at which they end."""
        bodies = []
        offset = 0
        while (body := self.body_at(data, offset)) is not None:
            bodies.append(body)
            offset += _HEAD.size + len(body)
        return bodies, offset

    def has_record_after(self, data: bytes, damaged: int) -> bool:
        """Return whether an intact record begins anywhere after the offset `damaged`."""
        offset = data.find(self.magic, damaged + 1)
        while offset >= 0:
            if self.body_at(data, offset) is not None:
                return True
            offset = data.find(self.magic, offset + 1)
        return False


def _find_crc32c() -> Framing | None:
    try:
        import google_crc32c
    except ImportError:
        return None
    return Framing(_CRC32C_MAGIC, lambda data: int(google_crc32c.value(data)))


ZLIB = Framing(b"\xf0Raft\x01z\n", zlib.crc32)
CRC32C = _find_crc32c()


class WriteAheadLog:
    """One replica's write-ahead log file. Its methods block, and only one thread at a time may call them."""

    def __init__(self, folder: Path, owner: CoordinatorId) -> None:
        self.path = folder / "raft.log"
        self._temporary = folder / "raft.tmp"
        self._reserves = (folder / "raft.reserve0", folder / "raft.reserve1")
        self._owner = owner
        self._disk = DiskId("")
        self._file = self._lock = -1
        self._size = 0
        self._broken = False

    def open(self) -> PersistentState:
        """Lock the log and return its saved state, creating a new log if there is none.

        Raises ConfigurationError if another process has the log open, if it belongs to another replica, or if it is
        damaged or unusable.
        """
        try:
            self._make_folder()
            saved = self._read() if exists(self.path) else PersistentState(disk=_new_disk())
            self._disk = saved.disk
            with self._fall_back_to_reserve(saved):
                self._rewrite(saved)  # also proves that the disk is writable
        except OSError as error:
            self.close()
            raise ConfigurationError(
                f"replica {self._owner} cannot use its log {self.path}: {error.strerror or error}"
            ) from error
        except ConfigurationError:
            self.close()
            raise
        return saved

    def write(self, batch: Sequence[Persist], state: PersistentState) -> None:
        """Write the state changes in `batch` to the log file and sync it.

        `state` is the complete state after these changes, which is written instead if the file must be rewritten.

        Raises OSError, after which every later write fails, too.
        """
        if self._broken:
            raise OSError("an earlier write failed")
        try:
            body = b"".join(
                encode_update(
                    PersistentState(persist.state, persist.snapshot or EMPTY_SNAPSHOT, persist.entries),
                    persist.first,
                    has_snapshot=persist.snapshot is not None,
                )
                for persist in batch
            )
            if not self._is_in_place():
                logger.warning("log was deleted, written anew replica=%s file=%s", self._owner, self.path)
                self._make_folder()
                self._rewrite(state)
                return
            with self._fall_back_to_reserve(state):
                if self._size + len(body) > max(REWRITE_BYTES, REWRITE_FACTOR * _document_bytes(state)):
                    self._rewrite(state)
                else:
                    self._size += _write_all(self._file, _record(body))
                    os.fdatasync(self._file)
        except OSError:
            self._broken = True
            raise
        except LogInUse as error:  # the folder was deleted, and another process has locked the new one
            self._broken = True
            raise OSError(errno.EBUSY, str(error)) from error

    def _is_in_place(self) -> bool:
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self._file))
        except FileNotFoundError:
            return False

    def close(self) -> None:
        """Close the log and release its lock. May be called more than once.

        The files that reserve disk space are deleted, unless a write has failed.
        """
        with contextlib.suppress(OSError):
            for reserve in self._reserves if self._file >= 0 and not self._broken and self._is_in_place() else ():
                reserve.unlink()
        for descriptor in (self._file, self._lock):
            _close(descriptor)
        self._file = self._lock = -1

    def _make_folder(self) -> None:
        """Create the log's folder and lock it, because two processes of one replica could vote twice in one term."""
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        flush_folder(self.path.parent.parent)
        if self._lock >= 0:
            os.close(self._lock)
        self._lock = os.open(self.path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise LogInUse(f"another process uses {self.path}: end it before replica {self._owner} starts") from error

    def _read(self) -> PersistentState:
        data = self.path.read_bytes()
        framing = self._framing_of(data)
        bodies, intact_bytes = framing.split(data)
        if data[intact_bytes:].strip(b"\0"):  # a reserve ends in zeros
            if framing.has_record_after(data, intact_bytes):
                raise self._corruption_error(f"the record at byte {intact_bytes} is damaged and later ones are not")
            logger.warning(
                "torn tail of the log cut off replica=%s file=%s at=%d lost_bytes=%d",
                self._owner,
                self.path,
                intact_bytes,
                len(data) - intact_bytes,
            )
        if not bodies:
            raise self._corruption_error("its first record is damaged")
        header = self._header(bodies[0])
        try:
            saved = _replay(bodies[1:])
        except (MalformedMessage, UnicodeDecodeError) as error:
            raise self._corruption_error(f"a record with the right checksum makes no sense: {error}") from error
        if header["format"] != FORMAT_WITHOUT_DISK_IDS:
            return replace(saved, disk=DiskId(header["disk"]))
        # A replica that is still in term 0 has never voted, so it can get a new disk id.
        return replace(saved, disk=LEGACY_DISK if saved.state.term else _new_disk())

    def _framing_of(self, data: bytes) -> Framing:
        if CRC32C is None and data.startswith(_CRC32C_MAGIC):
            raise ConfigurationError(f"{self.path} was written with google-crc32c: install it again to read it")
        if CRC32C is not None and data.startswith(CRC32C.magic):
            return CRC32C
        return ZLIB

    def _header(self, body: bytes) -> dict[str, Any]:
        try:
            header: dict[str, Any] = json.loads(body)
        except ValueError as error:
            raise self._corruption_error("its first record is no header") from error
        if header.get("format") not in (FORMAT_WITHOUT_DISK_IDS, FORMAT_WITHOUT_LEARNERS, FORMAT):
            raise ConfigurationError(
                f"{self.path} has format {header.get('format')}; this program reads {FORMAT}: use the one that wrote it"
            )
        if header.get("owner") != self._owner:
            raise ConfigurationError(
                f"{self.path} belongs to replica {header.get('owner')}, not to {self._owner}: give each its own folder"
            )
        return header

    def _corruption_error(self, reason: str) -> ConfigurationError:
        return ConfigurationError(
            f"the log {self.path} of replica {self._owner} is corrupt: {reason}; restore the file, or, if the others"
            f" are sound, delete it, start the replica again and type `orch evict {self._owner} --dead`"
        )

    def _rewrite(self, state: PersistentState) -> None:
        self._temporary.unlink(missing_ok=True)  # after a crash it may be a link to a reserve
        file = os.open(self._temporary, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            size = _write_all(file, self._encode_file(state))
            os.fsync(file)
            self._install(file, size)
        except OSError:
            _close(file)
            raise
        for reserve in self._reserves:
            _allocate(reserve, _reserve_bytes(state))

    @contextlib.contextmanager
    def _fall_back_to_reserve(self, state: PersistentState) -> Iterator[None]:
        """Write `state` into a preallocated reserve file if the `with` block fails because the disk is full.

        The block's error is raised if it has another cause, or if the reserve cannot be written either.
        """
        try:
            yield
        except OSError as error:
            if not is_full(error):
                raise
            try:
                self._rewrite_in_reserve(state)
            except OSError as second:
                raise error from second

    def _rewrite_in_reserve(self, state: PersistentState) -> None:
        log = Log(state)  # a state that was just read has all entries since the last rewrite
        data = self._encode_file(replace(state, snapshot=log.base, entries=log.tail))
        self._temporary.unlink(missing_ok=True)
        flush_folder(self.path.parent)  # otherwise the other reserve could be the log again after a power failure
        reserve = next(path for path in self._reserves if not path.samefile(self.path))
        file = os.open(reserve, os.O_RDWR | os.O_CLOEXEC)
        try:
            padded = data.ljust(min(os.fstat(file).st_size, _reserve_bytes(state)), b"\0")
            os.ftruncate(file, _write_all(file, padded))
            os.fdatasync(file)
            os.lseek(file, len(data), os.SEEK_SET)
            os.link(reserve, self._temporary)
            self._install(file, len(data))
        except OSError:
            _close(file)
            raise

    def _encode_file(self, state: PersistentState) -> bytes:
        header = json.dumps({"format": FORMAT, "owner": self._owner, "disk": self._disk}).encode()
        return _record(header) + _record(encode_update(state, state.snapshot.index + 1, has_snapshot=True))

    def _install(self, file: int, size: int) -> None:
        """Rename the synced temporary file to the log's name, and append to `file` from now on.

        `file` is the temporary file's descriptor, and `size` is the number of bytes of records in it.
        """
        os.rename(self._temporary, self.path)
        flush_folder(self.path.parent)
        old = self._file
        self._file = file
        self._size = size
        _close(old)


def _new_disk() -> DiskId:
    return DiskId(secrets.token_hex(8))


class LogInUse(ConfigurationError):
    """The error raised when another process has locked the write-ahead log.

    A retry may succeed, because a dying process holds its lock until it exits.
    """


def _document_bytes(state: PersistentState) -> int:
    """Return the size of the largest version of the replicated data in the snapshot and entries of `state`."""
    committed = state.snapshot.document
    documents = (None if committed is None else committed.document, *(entry.document for entry in state.entries))
    return max(len(document or b"") for document in documents)


def _reserve_bytes(state: PersistentState) -> int:
    return max(RESERVE_BYTES, RESERVE_FACTOR * _document_bytes(state))


def _allocate(path: Path, size: int) -> None:
    """Preallocate `size` bytes for the file at `path`, and ignore errors such as a full disk."""
    file = -1
    with contextlib.suppress(OSError):
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        os.posix_fallocate(file, 0, size)
    _close(file)


def _record(body: bytes) -> bytes:
    return (CRC32C or ZLIB).record(body)


def _write_all(file: int, data: bytes) -> int:
    view = memoryview(data)
    written = 0
    while written < len(view):
        written += os.write(file, view[written:])
    return written


def _close(file: int) -> None:
    """Close a file descriptor unless it is negative.

    Errors are ignored, because a network file system may report an earlier write's error again on close.
    """
    if file >= 0:
        with contextlib.suppress(OSError):
            os.close(file)


def _replay(bodies: Sequence[bytes]) -> PersistentState:
    state = HardState()
    snapshot = EMPTY_SNAPSHOT
    entries = list[Entry]()
    for body in bodies:
        reader = Reader(body)
        while not reader.empty:
            saved, first, has_snapshot = decode_update(reader)
            state = saved.state
            if has_snapshot:
                snapshot = saved.snapshot
                entries = []
            offset = first - snapshot.index - 1
            if not 0 <= offset <= len(entries):
                raise MalformedMessage(f"entries at {first} do not follow {snapshot.index + len(entries)}")
            if saved.entries:
                entries[offset:] = saved.entries
    return PersistentState(state, snapshot, tuple(entries))
