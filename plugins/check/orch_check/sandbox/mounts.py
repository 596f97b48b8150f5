"""The mounts of this process's mount namespace: reading their types, and adding new ones."""

import os
import re
from pathlib import Path

from orch_check.sandbox.libc import call

MS_RDONLY = 1
MS_REMOUNT = 32
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
LOCKED_FLAGS = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC  # a remount must repeat them; they equal their MS_ flags


class MountTable:
    """The mounts that exist when this object is created.

    Attributes:
        points: The folders and files on which something is mounted.
    """

    def __init__(self) -> None:
        rows = [line.split() for line in Path("/proc/self/mountinfo").read_bytes().splitlines()]
        self.points = [_unescaped(row[4]) for row in rows]
        self._types = {row[0]: row[row.index(b"-") + 1].decode() for row in rows}

    def type_of(self, path: Path) -> str:
        """Return the type of the file system that has `path`, such as "ext4", or "" if it is unknown.

        The kernel is asked for the mount, because the longest matching mount point may be hidden by a later mount.
        """
        descriptor = os.open(path, os.O_PATH)
        try:
            found = re.search(rb"^mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{descriptor}").read_bytes(), re.MULTILINE)
        finally:
            os.close(descriptor)
        return self._types.get(found[1], "") if found else ""


def mount(source: Path | None, target: Path, kind: str | None, flags: int, options: str = "") -> None:
    """Call mount(2). Raises OSError."""
    device = None if source is None else bytes(source)
    call("mount", device, bytes(target), None if kind is None else kind.encode(), flags, os.fsencode(options))


def bind_read_only(source: Path, target: Path) -> None:
    """Make the file or folder `source` readable at `target`, which must exist. Raises OSError."""
    mount(source, target, None, MS_BIND)
    try:
        mount(None, target, None, MS_REMOUNT | MS_BIND | MS_RDONLY | os.statvfs(target).f_flag & LOCKED_FLAGS)
    except OSError as error:  # a plain OSError, which no caller ignores: the files would be writable
        raise OSError(f"{source} cannot be made read-only: {error}") from error


def _unescaped(field: bytes) -> Path:
    return Path(os.fsdecode(re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), field)))
