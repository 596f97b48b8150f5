"""Backups that protect a script's output files when a worker runs the script's code a second time.

For example, the script may delete or overwrite a log when it starts on a replacement worker. orch lets that happen, but
first backs up the file with a hard link. A file that will be truncated is copied instead.

A small JSON file describes each backup. So if the worker is killed, the next worker or the agent can still restore the
original. All workers share the backups, and only the first backup of each file is kept.
"""

import fcntl
import filecmp
import hashlib
import itertools
import json
import os
import shutil
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from orch_core.filesystem import write_atomically

FOLDER = "outputs"  # in the job's folder
LINKS = "links"  # in FOLDER
PIECE_BYTES = 1 << 20


class Clash(StrEnum):
    """The policy for restoring a backup when the script has created a new file at the same path."""

    CONTINUE = "continue"  # a text log: the new lines follow the old ones
    CONTINUE_IF_EMPTY = "continue if empty"  # the same, but a new log with more than a header supersedes the old one
    KEEP_BOTH = "keep both"  # the kept file gets its name back, unless the new one is open
    KEEP_BESIDE = "keep beside"  # the new file keeps the name
    DISCARD = "discard"  # the new file supersedes the kept one


@dataclass(frozen=True, slots=True)
class Returned:
    """A file that was restored from its backup. `difference` is a warning, or "" if the file is exactly as it was."""

    path: str
    difference: str = ""


def outputs_folder(host_folder: Path, job: str) -> Path:
    """Return the folder in which orch lists the files that the script writes, and keeps backups of them.

    If this host can see the job's main folder, as on a shared file system, the result is inside that folder. Otherwise
    it is inside this host's own `host_folder`.
    """
    shared = host_folder.with_name(job)  # each host has a folder of its own beside it
    is_shared = shared.is_dir() and not (host_folder / FOLDER).is_dir()  # checkpoints create `shared` on any host
    return (shared if is_shared else host_folder) / FOLDER


class KeptFiles:
    """The backups of files that a job's script deletes or overwrites. `folder` has a JSON note for each backup."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def keep(self, path: str, clash: Clash, *, owner: str, copies: bool, beside: str, source: str = "") -> None:
        """Back up the file `path`, unless it already has a backup. Raises OSError if that is not possible.

        Args:
            owner: A label for the worker that makes the backup. Its replacement can look up backups by this label.
            copies: Whether to copy the file. Otherwise the backup is a hard link where possible, which does not protect
                against changes in place.
            beside: The folder in which to put the hard link if the job's folder is on another file system than `path`.
            source: The file that has the version to restore, if that is not `path` itself.
        """
        source = source or path
        with locked(self._folder):
            if (note := self._note(path)).exists() or not os.path.lexists(source):
                return
            kept = note.with_suffix(".data")
            kept.unlink(missing_ok=True)
            if os.path.isdir(source) and not os.path.islink(source):
                kept = Path()
            elif not copies and (link := _link(source, kept, Path(beside, f".orch-{note.stem}"))):
                kept = link
            else:
                try:
                    shutil.copy2(source, kept, follow_symlinks=False)
                except OSError:
                    kept.unlink(missing_ok=True)
                    raise
            fields = {"path": path, "kept": kept.name and str(kept), "clash": clash, "owner": owner, "is_copy": copies}
            write_atomically(note, json.dumps(fields).encode())
            if copies and kept.is_file() and os.path.getsize(source) > os.path.getsize(kept):
                _copy_rest(source, kept)  # the main worker has logged while the note went to the disk

    def abandoned(self, owner: str = "") -> list[str]:
        """Return the paths of the files that were backed up and have not been restored yet.

        Each backup is labelled with the worker that made it. Only labels that start with `owner` are considered.
        """
        paths = []
        for note in self._folder.glob("kept-*.json"):
            with suppress(FileNotFoundError):
                fields = json.loads(note.read_bytes())
                paths += [fields["path"]] if fields["owner"].startswith(owner) else []
        return paths

    @contextmanager
    def backup_of(self, path: str) -> Iterator[str]:
        """Return a context in which nobody restores `path`. It yields the file with its copy, or "" without one."""
        if not (note := self._note(path)).exists():
            yield ""
            return
        with locked(self._folder):
            fields = json.loads(note.read_bytes()) if note.exists() else {}
            yield fields["kept"] if fields.get("is_copy") else ""

    def put_back(self, paths: Iterable[str], in_use: Collection[str] = ()) -> list[Returned]:
        """Restore the files at `paths` from their backups, and return a description of each outcome.

        `in_use` lists the paths that this process has open. Those files are never renamed.
        """
        restored = []
        for path in sorted(paths):
            try:
                with locked(self._folder):
                    if not (note := self._note(path)).exists():
                        continue
                    fields = json.loads(note.read_bytes())
                    clash = Clash(fields["clash"])
                    kept = fields["kept"]
                    difference = _put_back(path, kept, clash, is_copy=fields["is_copy"], is_in_use=path in in_use)
                    if os.path.lexists(kept):
                        os.unlink(kept)
                    note.unlink()
            except OSError as error:
                difference = f"{shown(path)} cannot be put back ({error}): {self._note(path)} says where its data is"
            restored += [] if difference is None else [Returned(path, difference)]
        return restored

    def _note(self, path: str) -> Path:
        return self._folder / f"kept-{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.json"


@contextmanager
def locked(outputs: Path) -> Iterator[None]:
    """Return a context in which no other process changes the backups in the folder `outputs`."""
    outputs.mkdir(mode=0o700, exist_ok=True)
    with open(outputs / "lock", "ab") as lock:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def link_folder(outputs: Path, name: str, target: str) -> None:
    """Create a temporary symbolic link at the path `name` that points to the folder `target`.

    Nothing happens if `name` already exists. The link is listed in a file in the folder `outputs`, so that
    :func:`remove_links` can delete it later.
    """
    if not os.path.lexists(name):
        with suppress(OSError):
            with open(outputs / LINKS, "a") as file:
                file.write(f"{json.dumps([name, target])}\n")
            os.makedirs(os.path.dirname(name), exist_ok=True)
            os.symlink(target, name)


def remove_links(outputs: Path) -> None:
    with suppress(OSError, ValueError):
        for name, target in map(json.loads, (outputs / LINKS).read_bytes().splitlines()):
            if os.path.islink(name) and os.readlink(name) == target:
                os.unlink(name)
        (outputs / LINKS).unlink()


def shown(path: str) -> str:
    """Return a path for a message: relative if it is in the working directory."""
    return path.removeprefix(f"{os.getcwd()}/")


def is_text(path: str) -> bool:
    with open(path, "rb") as file:
        return b"\0" not in file.read(4096)


def _copy_rest(source: str, kept: Path) -> None:
    with open(source, "rb") as log, open(kept, "ab") as copy:
        log.seek(copy.tell())
        shutil.copyfileobj(log, copy, PIECE_BYTES)


def _link(path: str, *places: Path) -> Path | None:
    for place in places:
        with suppress(OSError):
            os.link(path, place, follow_symlinks=False)
            return place
    return None


def _put_back(path: str, kept: str, clash: Clash, *, is_copy: bool, is_in_use: bool) -> str | None:
    """Restore the file or empty folder `path` from its backup `kept`.

    Returns a warning if the result differs from the original, "" if it is the same, and None if no file was restored.
    """
    if not kept:
        os.makedirs(path, exist_ok=True)
        return None
    if not os.path.lexists(kept):  # an interrupted call has moved it already
        return None
    if not os.path.lexists(path):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        shutil.move(kept, path)
        return ""
    if clash is Clash.DISCARD or os.path.samestat(os.lstat(path), os.lstat(kept)):
        return None
    if os.path.islink(path) or os.path.islink(kept) or os.path.isdir(path):
        is_same = os.path.islink(path) and os.path.islink(kept) and os.readlink(path) == os.readlink(kept)
        return None if is_same else _keep_both(path, kept, is_in_use=False)
    if clash is Clash.CONTINUE_IF_EMPTY:
        with open(path, "rb") as new:
            if new.readline() and new.read(1):
                return None
    if clash in (Clash.CONTINUE, Clash.CONTINUE_IF_EMPTY) and is_text(kept):
        return _continue(path, kept, is_copy=is_copy)
    if not is_in_use and filecmp.cmp(path, kept, shallow=False):
        return None
    return _keep_both(path, kept, is_in_use=is_in_use or clash is Clash.KEEP_BESIDE)


def _continue(path: str, kept: str, *, is_copy: bool) -> str | None:
    """Put a log's old lines back in front of its new ones, after the script has started the log at `path` afresh.

    `kept` is the path of the backup with the old lines. Lines with which both files begin, such as a CSV header, appear
    only once. The merged file keeps the old log's inode, because another worker may have it open.
    """
    with open(path, "rb") as new, open(kept, "rb") as old:
        while (line := new.readline()) == (old_line := old.readline()) and line:
            pass
        if is_copy and not old_line:
            return None
        added = (line + new.read()).replace(b"\0", b"")  # a writer that keeps its offset leaves a hole
        added = b"" if old_line.startswith(added) else added
    if is_copy:
        with open(path, "r+b") as log, open(kept, "rb") as old:
            shutil.copyfileobj(old, log, PIECE_BYTES)
            log.write(added)
            log.truncate()
    else:
        with open(kept, "ab") as original:
            original.write(added)
        shutil.move(kept, path)
    return f"{shown(path)} is continued, but differs where the set-up has run again" if added else ""


def _keep_both(path: str, kept: str, *, is_in_use: bool) -> str:
    label = "earlier" if is_in_use else "set-up"
    other = next(name for n in itertools.count(1) if not os.path.lexists(name := f"{path}.{label}-{n}"))
    if is_in_use:
        shutil.move(kept, other)
        return f"the script has begun {shown(path)} anew; what training had written there is now in {shown(other)}"
    os.rename(path, other)
    shutil.move(kept, path)
    return f"{shown(path)} was rewritten during a later set-up; it is restored, and the new version is {shown(other)}"
