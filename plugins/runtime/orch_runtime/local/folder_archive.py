"""Packing, checking and unpacking of the archive with which `--send-folder` copies a folder to other hosts.

The archive is a compressed tar file without timestamps or owners, so equal folders have equal digests. Files that match
the folder's .gitignore rules are left out. This module evaluates those rules itself, following gitignore(5).
"""

import gzip
import hashlib
import os
import re
import shutil
import stat
import tarfile
import tempfile
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Any

from pathspec import GitIgnoreSpec

from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import write_atomically

ARCHIVE = "sent-folder.tar.gz"  # its name in a job folder
SIZE_LIMIT = 100 * 10**6  # bytes before compression
ENTRY_BYTES = 4096  # the least that an entry counts, so that the limit also bounds their number
MEASURE_S = 1.0  # how long to look for the largest entries once the limit is exceeded
NEVER_SENT = frozenset({".git", ".orch", "__pycache__"})
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
GITIGNORE = ".gitignore"
# A pathspec pattern that matches a folder also matches all its contents, so `!*/` would include every file. This
# character, which no name contains, is appended to patterns and paths, so that a pattern must match the entry itself.
END = "\0"


def select(folder: Path, *, needed: Collection[str] = (), excluded: Collection[Path] = ()) -> list[Path]:
    """List the files and subfolders of `folder` that `--send-folder` copies to other hosts.

    Each subfolder comes before its contents. Raises ConfigurationError if the total size exceeds `SIZE_LIMIT`.

    Args:
        folder: An absolute path without symbolic links.
        needed: Names in `folder` that are sent even if a .gitignore file excludes them.
        excluded: Paths that are never sent.
    """
    entries: list[Path] = []
    sizes: Counter[str] = Counter()
    total = 0
    until = float("inf")
    try:
        for path in _walk(folder, needed, excluded):
            size = max(ENTRY_BYTES, path.stat().st_size if _link_target(path, folder) is None else 0)
            first, *rest = path.relative_to(folder).parts
            sizes[first + "/" * bool(rest or path.is_dir())] += size
            entries.append(path)
            total += size
            if total > SIZE_LIMIT and time.monotonic() > (until := min(until, time.monotonic() + MEASURE_S)):
                break
    except OSError as error:
        raise _unreadable(error) from error
    if total > SIZE_LIMIT:
        largest = ", ".join(
            f"{name} ({size / 1e6:.0f} MB)" for name, size in sizes.most_common(5) if size > total / 100
        )
        raise ConfigurationError(
            f"--send-folder sends at most {SIZE_LIMIT / 1e6:.0f} MB, and {folder} has at least {total / 1e6:.0f} MB; "
            f"the largest entries are {largest or 'small, but each counts as 4 kB'}: list what the hosts do not need "
            f"in {folder / '.gitignore'}"
        )
    return entries


def pack(folder: Path, entries: Collection[Path], archive: Path) -> str:
    """Write the `entries` of `folder` to `archive`, and return its SHA-256. Raises ConfigurationError."""

    def write(file: IO[bytes]) -> None:
        with gzip.GzipFile("", "wb", 3, file, mtime=0) as zipped, tarfile.open(fileobj=zipped, mode="w") as tar:
            for path in entries:
                _add(tar, path, folder)

    try:
        write_atomically(archive, write, mode=0o600)
    except OSError as error:
        raise ConfigurationError(f"{folder} cannot be packed into {archive}: {error}") from error
    return digest(archive)


def digest(path: Path) -> str:
    """Return the SHA-256 of a file, or "" if it cannot be read."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def unpack(archive: Path, sha256: str, target: Path) -> None:
    """Create the folder `target` from `archive`, unless it exists. Several processes may do this at once.

    Nothing is written outside `target`. Raises ConfigurationError, also if the archive does not have the given digest.
    """
    if digest(archive) != sha256:
        raise ConfigurationError(f"{archive} is not the folder with which the job was started: start the job again")
    if target.exists():
        return
    try:
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".unpacking-", dir=target.parent) as scratch:
            _extract(archive, Path(scratch, "folder"))
            os.rename(Path(scratch, "folder"), target)
    except (OSError, tarfile.TarError) as error:
        if not target.exists():  # otherwise another process was faster
            raise ConfigurationError(f"the script's folder cannot be unpacked into {target}: {error}") from error


def changed_files(archive: Path, folder: Path) -> list[str]:
    """Return the names of the files in `archive` that are missing in `folder` or have other contents there."""
    with tarfile.open(archive) as tar:
        return [
            entry.name
            for entry in tar
            if entry.isfile()
            and (file := tar.extractfile(entry)) is not None
            and hashlib.sha256(file.read()).hexdigest() != digest(folder / entry.name)
        ]


@dataclass(frozen=True, slots=True)
class IgnoreRules:
    """The patterns of several .gitignore files. Each is relative to its own folder, and later files take priority."""

    specs: tuple[tuple[Path, GitIgnoreSpec, GitIgnoreSpec], ...] = ()  # the folder, and patterns for files and folders

    @classmethod
    def above(cls, folder: Path) -> IgnoreRules:
        """Return the .gitignore rules that `folder` inherits from the enclosing git repository.

        There are none if the repository ignores the whole folder, which is then not a part of it. Raises OSError.
        """
        root = next((path for path in (folder, *folder.parents) if (path / ".git").exists()), None)
        if root is None:
            return cls()
        rules = cls()._with(root, root / ".git" / "info" / "exclude")
        current = root
        for name in folder.relative_to(root).parts:
            rules = rules.within(current)
            current = current / name
            if rules.ignores(current, is_folder=True):
                return cls()
        return rules

    def within(self, folder: Path) -> IgnoreRules:
        """Return these rules together with those of the ignore file in `folder`. Raises OSError."""
        return self._with(folder, folder / GITIGNORE)

    def ignores(self, path: Path, *, is_folder: bool) -> bool:
        """Return whether the .gitignore patterns exclude `path`.

        Only `path` itself is matched. The caller must already have checked that its parent folders are not excluded.
        """
        for base, for_files, for_folders in reversed(self.specs):
            spec = for_folders if is_folder else for_files
            verdict = spec.check_file(_encodable(path.relative_to(base).as_posix()) + END).include
            if verdict is not None:
                return verdict
        return False

    def _with(self, base: Path, file: Path) -> IgnoreRules:
        if not file.is_file():
            return self
        text = _encodable(file.read_text(encoding="utf-8-sig", errors="surrogateescape"))
        lines = [re.sub(r"(?<!\\) +$", "", line) for line in text.splitlines()]
        for_files = _compile(line for line in lines if not line.endswith("/"))
        return IgnoreRules((*self.specs, (base, for_files, _compile(line.removesuffix("/") for line in lines))))


def _encodable(text: str) -> str:
    """Return the file name `text` with a replacement character for any bytes that are not valid UTF-8.

    The `pathspec` library, which matches .gitignore patterns, fails on such bytes with its faster backends.
    """
    return text.encode(errors="surrogateescape").decode(errors="replace")


def _compile(lines: Iterable[str]) -> GitIgnoreSpec:
    patterns: list[Any] = []
    for line in lines:
        with suppress(ValueError):  # git skips an invalid pattern, too
            patterns += GitIgnoreSpec.from_lines([line + "/*" * line.endswith("/**") + END]).patterns
    return GitIgnoreSpec(patterns)


def _walk(folder: Path, needed: Collection[str], excluded: Collection[Path]) -> Iterator[Path]:
    todo = deque([(folder, IgnoreRules.above(folder))])
    while todo:
        parent, rules = todo.popleft()
        rules = rules.within(parent)
        for path in sorted(parent.iterdir()):
            mode = path.lstat().st_mode
            is_folder = stat.S_ISDIR(mode)
            if (
                path.name in NEVER_SENT
                or path in excluded
                or not (is_folder or stat.S_ISREG(mode) or stat.S_ISLNK(mode))
            ):
                continue
            is_ignored = rules.ignores(path, is_folder=is_folder)
            if is_ignored and not (parent == folder and path.name in needed):
                continue
            if is_folder and any((path / marker).exists() for marker in ENVIRONMENT_MARKERS):
                continue
            yield path
            if is_folder:
                todo.append((path, IgnoreRules() if is_ignored else rules))


def _link_target(path: Path, folder: Path) -> str | None:
    """Decide how to store `path` in an archive of `folder`: as a symbolic link, or with its contents.

    Returns the link's target in the first case, and None in the second.

    A link to something inside `folder` gets a relative target, so that it works after unpacking. A link to an outside
    file is replaced by that file's contents. A link to an outside folder, such as a data set, gets an absolute target.
    """
    if not path.is_symlink():
        return None
    target = Path(os.path.realpath(path))
    if target.is_relative_to(folder):
        return os.path.relpath(target, path.parent)
    return None if target.is_file() else str(target)


def _add(tar: tarfile.TarFile, path: Path, folder: Path) -> None:
    entry = tarfile.TarInfo(path.relative_to(folder).as_posix())
    if (target := _link_target(path, folder)) is not None:
        entry.type = tarfile.SYMTYPE
        entry.linkname = target
        tar.addfile(entry)
    elif path.is_dir():
        entry.type = tarfile.DIRTYPE
        entry.mode = 0o755
        tar.addfile(entry)
    else:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            entry.size = status.st_size
            entry.mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
            tar.addfile(entry, file)


def _extract(archive: Path, target: Path) -> None:
    """Unpack `archive` into the new folder `target`.

    Each entry is newly created, and only in a folder that this call has created, so no symbolic link is ever followed.
    """
    target.mkdir(mode=0o700)
    folders = {PurePosixPath()}
    with tarfile.open(archive) as tar:
        for entry in tar:
            name = PurePosixPath(entry.name)
            if name.parent not in folders or name.name in ("", ".."):
                raise tarfile.TarError(f"{entry.name} is outside the folder")
            if entry.isdir():
                (target / name).mkdir()
                folders.add(name)
            elif entry.issym():
                (target / name).symlink_to(entry.linkname)
            elif entry.isfile() and (source := tar.extractfile(entry)) is not None:
                with (target / name).open("xb") as file:
                    shutil.copyfileobj(source, file)
                    file.flush()
                    os.fsync(file.fileno())  # after a power failure the copy is used again, and must not be empty
                (target / name).chmod(entry.mode & 0o755)
            else:
                raise tarfile.TarError(f"{entry.name} is not a file, a folder or a symbolic link")


def _unreadable(error: OSError) -> ConfigurationError:
    return ConfigurationError(f"--send-folder cannot read {error.filename} ({error.strerror}): list it in .gitignore")
