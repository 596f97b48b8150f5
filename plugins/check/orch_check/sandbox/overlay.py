"""A copy-on-write view of the whole file system, in a mount namespace, by default with loopback networking only.

One overlay on / would hide all other mounts, and a user namespace may not do that. So the new root is put together:
each folder without mounts below it gets an overlay, and each other folder is rebuilt from its entries.

Only file systems of known types become layers of an overlay. Some cluster file systems accept the mount and then crash
the kernel, so a trial would not do. Any other is mounted read-only, and partial copies cover the folders in which the
script will probably write. A write elsewhere fails rather than reaching the user's file.
"""

import contextlib
import fcntl
import os
import re
import shutil
import socket
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path

from orch_check.sandbox import COVERED, LAYERS, ROOT, SHARED, likely_outputs, partial_copy
from orch_check.sandbox.libc import call
from orch_check.sandbox.mounts import MS_BIND, MS_PRIVATE, MS_REC, MountTable, bind_read_only, mount
from orch_check.sandbox.partial_copy import Part

SIOCSIFFLAGS = 0x8914
IFF_UP = 1
UPPER_TYPES = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "tmpfs"})  # may store an overlay's changes
LOWER_TYPES = UPPER_TYPES | {"overlay", "nfs", "nfs4", "squashfs", "erofs"}  # may lie below an overlay
KERNEL = (Path("/dev"), Path("/proc"), Path("/sys"))  # passed through
SHARED_MEMORY = Path("/dev/shm")
ORIGINALS = Path("/.orch-originals")  # in the sandbox: the folders that partial copies hide, for their large files
LARGEST_COPY = 16 << 20  # bytes of a file in a rebuilt output folder; other files in rebuilt folders are read-only


def enter(folder: Path, command: Sequence[str], *, network: bool) -> None:
    """Move this process into a copy-on-write view of the file system, whose changes are stored in `folder`.

    Raises:
        OSError: The system does not allow the namespaces or mounts.
    """
    cwd = Path.cwd()
    outputs = likely_outputs.find(command, folder.parent)
    in_user_namespace = _unshare(os.CLONE_NEWNS | (0 if network else os.CLONE_NEWNET))
    if not network:
        with socket.socket() as control:
            fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    mount(None, Path("/"), None, MS_REC | MS_PRIVATE)
    view = _View(folder, outputs, in_user_namespace=in_user_namespace)
    view.build()
    os.chroot(view.root)
    os.chdir(cwd)


class _View:
    """The builder of the sandbox's root directory: a copy-on-write mirror of the file system, in `folder`/root.

    `outputs` has the folders in which the script will probably write, as :func:`likely_outputs.find` returns them.
    """

    def __init__(self, folder: Path, outputs: Mapping[Path, int], *, in_user_namespace: bool) -> None:
        self.root = folder / ROOT
        self._folder = folder
        self._outputs = outputs
        self._in_user_namespace = in_user_namespace
        self._left_out = {folder.parent, *likely_outputs.INSTALLATION}
        self._layers = folder / LAYERS
        self._count = 0
        self._mounts = MountTable()

    def build(self) -> None:
        (self._folder / COVERED).mkdir()
        self._layers.mkdir()
        if not self._can_store_changes():
            mount(Path("tmpfs"), self._layers, "tmpfs", 0)
            self._try_overlay()
        self._mirror(Path("/"))
        if SHARED_MEMORY.is_dir() and not SHARED_MEMORY.is_symlink():
            self._cover(SHARED_MEMORY)
        mount(self._folder / SHARED, self._inside(self._folder / SHARED), None, MS_BIND)

    def _can_store_changes(self) -> bool:
        """Return whether the disk of the run's folder can hold upper layers. NFS and overlays cannot."""
        if self._mounts.type_of(self._folder) not in UPPER_TYPES:
            return False
        try:
            self._try_overlay()
        except OSError:
            return False
        return True

    def _try_overlay(self) -> None:
        """Mount an overlay of empty folders. Raises OSError."""
        lower, upper, target = (self._new_folder(name) for name in ("lower", "upper", "trial"))
        self._overlay(lower, upper, target)

    def _mirror(self, source: Path) -> None:
        target = self._inside(source)
        if source.is_symlink():
            target.symlink_to(source.readlink())
        elif source.is_file():
            if source.parent in self._outputs and source.stat().st_size <= LARGEST_COPY:
                shutil.copy2(source, target)
            else:
                target.touch()
                bind_read_only(source, target)
        elif source.is_dir():
            target.mkdir()
            if source in KERNEL:
                mount(source, target, None, MS_BIND | MS_REC)
            elif source == Path("/") or any(source in point.parents for point in self._mounts.points):
                for entry in source.iterdir():
                    with contextlib.suppress(PermissionError, FileNotFoundError):  # the script cannot read it either
                        self._mirror(entry)
            else:
                self._cover(source)

    def _cover(self, source: Path) -> None:
        """Show the folder `source`, which has no mounts below it, so that no write can reach it."""
        outputs = {folder: entries for folder, entries in self._outputs.items() if folder.is_relative_to(source)}
        if source.parent == Path.cwd() and os.access(source, os.W_OK) and source not in self._left_out:
            outputs.setdefault(source, likely_outputs.FEW_ENTRIES)
        if self._mounts.type_of(source) in LOWER_TYPES:
            upper = self._new_layer("upper", source)
            with contextlib.suppress(OSError):
                if self._in_user_namespace:
                    self._copy_up(outputs, source, upper)
                self._overlay(source, upper, self._inside(source))
                return
        bind_read_only(source, self._inside(source))
        self._cover_with_copies(outputs)

    def _copy_up(self, outputs: Mapping[Path, int], source: Path, upper: Path) -> None:
        """Put those output folders and small files into the layer `upper` that the kernel cannot copy there itself.

        A user namespace has ids only for the user and the primary group. A write fails with EOVERFLOW if the file or
        any folder above it belongs to another, such as a project's group.
        """
        unmapped = {int(Path(f"/proc/sys/kernel/overflow{kind}").read_text()) for kind in ("uid", "gid")}
        for output, most_entries in outputs.items():
            (upper / output.relative_to(source)).mkdir(parents=True, exist_ok=True)
            if not (most_entries and _is_listed(output)):
                continue
            for entry, part in partial_copy.select(output, most_entries, self._left_out):
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    status = entry.lstat()
                    if entry.is_symlink() or unmapped.isdisjoint((status.st_uid, status.st_gid)):
                        continue
                    new = upper / entry.relative_to(source)
                    if entry.is_dir():
                        new.mkdir(parents=True, exist_ok=True)
                    elif part is Part.COPY and os.access(entry, os.W_OK):
                        new.parent.mkdir(parents=True, exist_ok=True)
                        shutil.copy2(entry, new)

    def _cover_with_copies(self, outputs: Mapping[Path, int]) -> None:
        """Mount a partial copy on each of `outputs`, unless an equally large copy of a folder above has entered it."""
        entered: dict[Path, int] = {}
        for output, most_entries in sorted(outputs.items()):
            if most_entries > entered.get(output, 0) and _is_listed(output):
                entered |= dict.fromkeys(self._cover_with_copy(output, most_entries), most_entries)

    def _cover_with_copy(self, source: Path, most_entries: int) -> list[Path]:
        """Mount a partial copy on the folder `source`, and return the subfolders that the copy has entered.

        Large files are links, which the script can replace or delete. Other folders are mounts, so they keep their
        real paths.
        """
        layer = self._new_layer("copy", source)
        originals = ORIGINALS / layer.name
        self._inside(originals).mkdir(parents=True)
        bind_read_only(source, self._inside(originals))
        mount(layer, self._inside(source), None, MS_BIND)
        entered = []
        for entry, part in partial_copy.select(source, most_entries, self._left_out):
            new = self._inside(entry)
            with contextlib.suppress(FileNotFoundError, PermissionError):
                if entry.is_symlink():
                    new.symlink_to(entry.readlink())
                elif part is Part.COPY:
                    shutil.copy2(entry, new)
                elif part is Part.FOLDER:
                    new.mkdir()
                    entered.append(entry)
                elif entry.is_dir():
                    new.mkdir()
                    bind_read_only(entry, new)
                else:
                    new.symlink_to(originals / entry.relative_to(source))
        return entered

    def _overlay(self, lower: Path, upper: Path, target: Path) -> None:
        layers = {"lowerdir": lower, "upperdir": upper, "workdir": self._new_folder("work")}
        options = [name + "=" + re.sub(r"([\\,:])", r"\\\1", str(path)) for name, path in layers.items()]
        options += ["userxattr"] if self._in_user_namespace else []
        mount(Path("overlay"), target, "overlay", 0, ",".join(options))

    def _new_layer(self, kind: str, covered: Path) -> Path:
        """Create a folder for the script's changes to the folder `covered`, where the check will look for files."""
        layer = self._new_folder(kind)
        (self._folder / COVERED / layer.name).symlink_to(covered)
        return layer

    def _new_folder(self, kind: str) -> Path:
        self._count += 1
        folder = self._layers / f"{kind}{self._count}"
        folder.mkdir()
        return folder

    def _inside(self, path: Path) -> Path:
        return self.root / path.relative_to("/")


def _is_listed(output: Path) -> bool:
    """Return whether to prepare the entries of an output folder. Only the working directory may have any number."""
    return partial_copy.can_list(output) or (output == Path.cwd() and os.access(output, os.R_OK))


def _unshare(flags: int) -> bool:
    """Enter new namespaces, and return whether that took a user namespace. The user keeps their id."""
    with contextlib.suppress(PermissionError):
        call("unshare", flags)
        return False
    user = os.geteuid()
    group = os.getegid()
    call("unshare", flags | os.CLONE_NEWUSER)
    for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
        Path("/proc/self", name).write_text(text)
    return True
