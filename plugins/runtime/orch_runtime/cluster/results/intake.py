"""The copying of one remote host's checkpoints and saved files to the submitting host."""

import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate, count, takewhile
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.job import JobFile
from orch_core.filesystem import write_atomically
from orch_runtime.checkpoints import exports, local_copies, manifests, runs, tensor_pool
from orch_runtime.frontend.output.read_progress import sized
from orch_runtime.local.log_lines import rows, without_clock
from orch_runtime.local.saved_files import Call, SavedFile
from orch_runtime.local.temporary_places import is_package_cache
from orch_runtime.protocol.checkpoint.names import run_id
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.rpc.submit_host_store import FILE, Delivery

FILES = "files"  # in the job's folder: saved files that have no place in the job's directory
REPLACED = "replaced"  # in the job's folder: for each run, the files whose place its saved files have taken
RECEIVED = "received.json"  # in the job's folder: the script's files that have arrived, in all runs
PIECE = 8 << 20
PROGRESS_S = 10.0


class _Received(NamedTuple):
    """The record of a file of the script that has been copied to the submitting host."""

    run: str
    call: Call
    stamp: tuple[int, int] | None  # size and modification time, which show that orch wrote the file
    is_copy: bool = False


def directory_for_files(job_folder: Path, directory: str) -> Path:
    """Return the local folder into which to copy the files that remote workers have written.

    Normally this is `directory`, where the job was started. If that is a temporary copy made by Ray, a subfolder of
    `job_folder` is used instead.
    """
    return job_folder / FILES if is_package_cache(directory) else Path(directory)


class Intake:
    """One transfer of checkpoints and saved files from a remote host to the host that submitted the job.

    `delivery` lists them, `source` reads them from the remote host, and `path` is the local job folder.
    """

    def __init__(
        self, job: JobFile, path: Path, delivery: Delivery, source: CheckpointStore, announce: Callable[[str], None]
    ) -> None:
        self._job = job
        self._path = path
        self._delivery = delivery
        self._source = source
        self._announce = announce
        self._run = run_id(job.started_at)

    def take(self) -> None:
        """Copy the remote host's checkpoints that are missing here, and then the script's files.

        Checkpoints come first, because a resumed job could recreate the files. Raises OSError or OrchError.
        """
        if taken := [name for name in self._delivery.checkpoints if self._take_checkpoint(name)]:
            self._tidy(taken)
        received = self._received()
        copied: list[Path] = []
        try:
            for index, file in enumerate(self._delivery.files):
                copied += filter(None, [self._take_file(f"{FILE}{index}", file, received)])
        finally:
            if copied:
                write_atomically(self._path / RECEIVED, msgspec.json.encode(received))
                further = f" and {len(copied) - 1} more" if copied[1:] else ""
                self._announce(f"{self._delivery.host} has sent {copied[0]}{further}")

    def _take_checkpoint(self, name: str) -> bool:
        spec = self._job.spec
        home = self._path.parent
        manifest = manifests.read(self._source, name)
        folder = local_copies.own_folder(spec, home)
        shared = spec.checkpoint_url(str(home))
        for place in {str(folder), *([] if scheme_of(shared) else [shared])}:
            if manifests.exists(_open(place), name, listing=True, last=bool(manifest.get(manifests.LAST))):
                return False
        what = f"checkpoint {name}"
        exports.mirror(self._source, name, _open(folder), self._progress(what, manifests.total_bytes(manifest)))
        self._announce(f"{what} is copied from {self._delivery.host} to {folder}")
        return True

    def _tidy(self, taken: list[str]) -> None:
        """Apply the job's retention settings to the checkpoints received from remote hosts, and delete the surplus.

        Each host that leaves the job sends its last checkpoint, so they would otherwise pile up. `taken` names the
        checkpoints that have just arrived, which are always kept.
        """
        store = _open(local_copies.own_folder(self._job.spec, self._path.parent))
        stored = runs.read(store)
        for run in (stored_run for stored_run in stored.all if stored_run.id == self._run):
            rule = Rule(self._job.spec.keep_last, self._job.spec.keep_older, run.line[-1].metric)
            for name in {*stored.deletions(run, rule, store.free(), None).checkpoints} - {*taken}:
                manifests.delete(store, name)
        tensor_pool.Sweeper(store).sweep()

    def _take_file(self, key: str, file: SavedFile, received: dict[str, _Received]) -> Path | None:
        """Copy `file` unless a later version is here, and return its new place."""
        inside = Path(file.relative or file.path.lstrip("/"))
        if inside.is_absolute() or ".." in inside.parts:
            raise MalformedMessage(f"{inside} is not a path inside a folder")
        root = directory_for_files(self._path, self._job.directory) if file.relative else self._path / FILES
        target = root / inside
        earlier = received.get(str(target))
        if earlier is not None and (earlier.run, earlier.call) >= (self._run, file.call):
            is_earlier_part = file.is_log and not file.is_copy and earlier.run == self._run and earlier.call > file.call
            if is_earlier_part:  # a preempted host has delivered after its successor
                self._keep_beside(target, b"".join(self._pieces(key, file)))
            return None
        if earlier is not None and file.is_copy and not earlier.is_copy:
            return None
        if _stamp(target if file.relative else Path(file.path)) == (file.size, file.modified_ns):
            return None  # both hosts share that folder
        progress = self._progress(file.path, file.size)

        is_same_job = earlier is not None and (earlier.run == self._run or bool(self._job.spec.resume))
        is_continued = file.is_log and is_same_job and earlier is not None and not earlier.is_copy and target.exists()

        def copy(output: IO[bytes]) -> None:
            pieces: Iterable[bytes] = self._pieces(key, file)
            if is_continued:
                old, new = target.read_bytes(), b"".join(pieces)
                is_binary = b"\0" in old + new
                if is_binary and not new.startswith(old):
                    self._keep_beside(target, old, is_replaced=True)
                pieces = [new if is_binary else _joined(old, new)]
            for piece in pieces:
                progress(output.write(piece))
            if target.exists() and (earlier is None or earlier.stamp != _stamp(target) or is_continued):
                self._keep(target, self._path / REPLACED / self._run / inside)

        target.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(target, copy)
        received[str(target)] = _Received(self._run, file.call, _stamp(target), file.is_copy)
        return target

    def _pieces(self, key: str, file: SavedFile) -> Iterator[bytes]:
        return (self._source.get(key, start, start + PIECE) for start in range(0, file.size, PIECE))

    def _keep_beside(self, log: Path, part: bytes, *, is_replaced: bool = False) -> None:
        """Store an earlier `part` of a `log` beside it, unless the log keeps that part."""
        if not is_replaced and log.exists() and part in log.read_bytes():
            return
        places = (log.with_name(f"{log.name}.earlier-{number}") for number in count(1))
        place = next(place for place in places if not place.exists() or place.read_bytes() == part)
        write_atomically(place, part)
        self._announce(f"an earlier part of {log} is in {place}")

    def _keep(self, file: Path, kept: Path) -> None:
        """Back up the local `file` at the path `kept`, before a file from a remote host replaces it.

        The training script ran on the remote host, so it could not check whether this file already existed.
        """
        while kept.exists():
            kept = kept.with_name(f"{kept.name}~")
        kept.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(file, kept)
        except OSError:
            with file.open("rb") as source:
                write_atomically(kept, lambda output: shutil.copyfileobj(source, output))
        self._announce(f"the earlier {file} is kept as {kept}")

    def _received(self) -> dict[str, _Received]:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode((self._path / RECEIVED).read_bytes(), type=dict[str, _Received])
        return {}

    def _progress(self, what: str, size: int) -> Callable[[int], None]:
        due_at = time.monotonic() + PROGRESS_S
        done = 0

        def add(more: int) -> None:
            nonlocal done, due_at
            done += more
            if time.monotonic() >= due_at:
                due_at = time.monotonic() + PROGRESS_S
                self._announce(f"copying {what} from {self._delivery.host}: {sized(done)} of {sized(size)}")

        return add


def _joined(old: bytes, new: bytes) -> bytes:
    """Return a log that one host has begun and another has continued, with its header and repeated rows only once."""
    if new.startswith(old):
        return new
    old_lines, new_lines = old.splitlines(keepends=True), new.splitlines(keepends=True)
    pairs = zip(old_lines, new_lines, strict=False)
    header = [*takewhile(lambda pair: without_clock(pair[0]) == without_clock(pair[1]), pairs)]
    restarts = [line for first, line in header if line != first and not rows([line])]  # such as "Started at 10:00:00"
    old_rest, rest = old_lines[len(header) :], new_lines[len(header) :]
    texts = [*map(without_clock, old_rest)]
    old_text, new_text = memoryview(b"".join(texts)), b"".join(map(without_clock, rest))
    offsets = accumulate(map(len, texts[:-1]), initial=0)
    overlap = next((row for row, at in enumerate(offsets) if new_text.startswith(old_text[at:])), len(old_rest))
    if not (rows(old_rest[overlap:]) or b"".join(rest).startswith(b"".join(old_rest[overlap:]))):
        overlap = len(old_rest)  # a line without a number may rightly recur at another time
    return b"".join([*old_lines[: len(header) + overlap], *restarts, *rest])


def _open(place: Path | str) -> CheckpointStore:
    return plugins.installed().make_checkpoint_store(str(place))


def _stamp(path: Path) -> tuple[int, int] | None:
    """Return the size and the modification time of a file, or None if there is no such file."""
    with suppress(OSError):
        status = path.stat()
        return status.st_size, status.st_mtime_ns
    return None
