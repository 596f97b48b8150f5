"""Backups that protect training's files from the subprocesses of a set-up that runs again, such as ``rm -r out``.

orch cannot see what a subprocess does. So before a repeated set-up starts its first one, every output file gets a hard
link, which survives a deletion or a move. Small files are also copied, because a link does not survive a change in
place. When the set-up ends, whatever is missing or changed is restored through :class:`KeptFiles`.

Several set-ups may run at once, while other workers train. So they all share the backups, which exist until the last
set-up has ended, and the training workers keep them up to date meanwhile.
"""

import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from orch_runtime.local.kept_files import Clash, KeptFiles, locked

FOLDER = "subprocess-backups"
COPIED_BYTES = 256 << 20  # by one process
SETTLED_S = 1.0  # a file that has changed more recently may still be in the making


@dataclass(frozen=True, slots=True)
class Backup:
    """The backup of the file `path`. `link` and `copy` are paths, or "" if there is no such backup.

    `clash` says what happens if the file has been replaced or changed. With DISCARD, the change may be training's own.
    """

    path: str
    link: str
    copy: str
    clash: Clash
    size: int
    changed_ns: int

    def source(self) -> str | None:
        """Return the file from which `path` must be restored, "" if that is impossible, or None if it is intact."""
        try:
            status = os.lstat(self.path)
        except OSError:
            return next(filter(os.path.lexists, (self.link, self.copy)), "")
        if self.clash is Clash.DISCARD or (status.st_size, status.st_mtime_ns) == (self.size, self.changed_ns):
            return None
        if os.path.lexists(self.link) and not os.path.samestat(status, os.lstat(self.link)):
            return self.link
        has_grown = self.clash is Clash.CONTINUE and status.st_size >= self.size
        if os.path.lexists(self.copy):
            return self.copy
        return None if has_grown else ""


class SubprocessBackups:
    """The backups in the job's folder `outputs`."""

    def __init__(self, outputs: Path) -> None:
        self._outputs = outputs
        self._folder = outputs / FOLDER
        self._bytes_left = COPIED_BYTES

    @property
    def are_needed(self) -> bool:
        """Whether some set-up has started a subprocess, and has not ended."""
        return os.path.isdir(self._folder)

    def begin(self, slot: str) -> None:
        """Record that the set-up in `slot` needs the backups. Raises OSError."""
        with locked(self._outputs):
            self._folder.mkdir(exist_ok=True)
            (self._folder / f"{slot}.set-up").touch()

    def keep(self, path: str, clash: Clash, *, beside: str, is_new_version: bool = False) -> None:
        """Back up the file `path`. An existing backup stays, unless training has written a new version.

        `beside` is the folder for the hard link if the job's folder is on another file system than `path`.
        """
        note = self._note(path)
        with suppress(OSError), locked(self._outputs):  # the file or the need for backups may have gone
            if not self.are_needed or (note.exists() and not is_new_version):
                return
            status = os.lstat(path)
            self._delete(note)
            may_be_unfinished = clash is Clash.KEEP_BOTH and status.st_mtime > time.time() - SETTLED_S
            clash = Clash.DISCARD if may_be_unfinished and not is_new_version else clash
            link = _linked(path, note.with_suffix(".link"), Path(beside, f".orch-subprocess-{note.stem}"))
            is_worth_copy = clash is not Clash.DISCARD or not link
            copy = self._copied(path, status.st_size, note.with_suffix(".copy")) if is_worth_copy else ""
            _write(note, Backup(path, link, copy, clash, status.st_size, status.st_mtime_ns))

    def allow_change(self, path: str) -> None:
        """Record that training is about to rewrite `path`, which from now on is restored only if it is missing."""
        with suppress(OSError, ValueError), locked(self._outputs):
            _write(self._note(path), replace(_read(self._note(path)), clash=Clash.DISCARD))

    def forget(self, path: str) -> None:
        """Delete the backup of a file that training is about to delete or move."""
        with suppress(OSError), locked(self._outputs):
            self._delete(self._note(path))

    def damaged(self) -> Iterator[tuple[Backup, str]]:
        """Yield the backups of the files that are missing or changed, each with the result of `Backup.source`."""
        for note in sorted(self._folder.glob("*.json")):
            with suppress(OSError, ValueError):
                backup = _read(note)
                if (source := backup.source()) is not None:
                    yield backup, source

    def hand_over(self, files: KeptFiles, *, owner: str) -> None:
        """Leave the damaged files to `files`, which restores them. Call this when no set-up runs any more."""
        with suppress(OSError):  # the backups then stay for a resumed job
            for backup, source in self.damaged():
                copies = source == backup.copy
                files.keep(
                    backup.path, backup.clash, owner=owner, copies=copies, beside=str(self._folder), source=source
                )
            if self.are_needed:
                self.end(None)

    def end(self, slot: str | None) -> None:
        """Record that the set-up in `slot`, or every one, has restored the files. The last one deletes the backups."""
        with suppress(OSError), locked(self._outputs):
            (self._folder / f"{slot}.set-up").unlink(missing_ok=True)
            if slot is None or not any(self._folder.glob("*.set-up")):
                for note in self._folder.glob("*.json"):
                    self._delete(note)
                shutil.rmtree(self._folder)

    def _note(self, path: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.json"

    def _copied(self, path: str, size: int, copy: Path) -> str:
        if size > self._bytes_left:
            return ""
        self._bytes_left -= size
        try:
            shutil.copy2(path, copy, follow_symlinks=False)
        except OSError:
            copy.unlink(missing_ok=True)
            return ""
        return str(copy)

    def _delete(self, note: Path) -> None:
        with suppress(OSError, ValueError):
            backup = _read(note)
            for file in filter(os.path.lexists, (backup.link, backup.copy)):
                os.unlink(file)
        note.unlink(missing_ok=True)


def _linked(path: str, *places: Path) -> str:
    """Make a hard link to `path` at the first of `places` that allows one, and return that place, or ""."""
    for place in places:
        with suppress(OSError):
            place.unlink(missing_ok=True)
            os.link(path, place, follow_symlinks=False)
            return str(place)
    return ""


def _write(note: Path, backup: Backup) -> None:
    temporary = note.with_suffix(".tmp")
    temporary.write_text(json.dumps(asdict(backup)))
    temporary.replace(note)


def _read(note: Path) -> Backup:
    fields = json.loads(note.read_bytes())
    return Backup(**fields | {"clash": Clash(fields["clash"])})
