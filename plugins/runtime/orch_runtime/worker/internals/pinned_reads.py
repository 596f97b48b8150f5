"""Patches that make every worker read configuration files as the job first read them, despite later edits.

orch cannot know in advance which files are configuration. So it stores a copy of each file when the script first reads
it, which is called *pinning* the file. Until training begins, ``open`` opens that copy instead of the original.

A file does not count as configuration if the job writes it, or if the job reads it during training. An audit hook (PEP
578) detects such files, and all workers then read the originals.
"""

import builtins
import functools
import io
import os
import pkgutil
import re
import socket
import stat
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from orch_runtime.local import known_secrets
from orch_runtime.local.own_code import PREFIX, is_installed_file
from orch_runtime.local.setup_files import LIVE, TRAINED, WRITTEN, SetupFiles, SetupOrders, differs
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.internals import audit_events

OPEN = Patch(
    "{builtins,io}.open",
    reason="Until training begins, reads configuration files as the job first read them.",
    off="--pin code",
)
AUDIT = Patch("sys.addaudithook", reason="Exempts the files that the job writes from pinning.", off="--pin none")

AMBIGUOUS = (".json", ".txt")  # scripts also keep their progress in such files
SUFFIXES = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".json5", ".jsonnet", ".py", *AMBIGUOUS)
FILE_BYTES = 256_000
FILES_PER_SUFFIX = 500  # so that a data set of JSON files leaves room for the YAML files
MARKS_KEPT = 1000  # by one process, for written files that are not pinned
SYSTEM = ("/dev/", "/etc/", "/proc/", "/run/", "/sys/")
# Credentials must not be copied, and a replacement needs the present ones.
SECRET_NAME = re.compile(r"(?<![a-z])(secrets?|credentials?|passwords?|token(?=\.)|(api)?keys?(?=\.))(?![a-z])", re.I)
SECRET_TEXT = re.compile(rb"PRIVATE KEY-|(refresh|session)_?token", re.I)
OF_TOOLS = re.compile(r"/(\.[^/]*|[^/]*cache|torchinductor_[^/]*)/")
CHANGES = {"os.rename": (0, 1), "os.link": (1,), "os.symlink": (1,), "os.remove": (0,), "shutil.rmtree": (0,)}
EVENTS = frozenset({"open", *CHANGES})  # CHANGES has the positions of the changed paths among an event's arguments


class PinnedReads:
    """The rules that decide whether this process opens a configuration file itself or a stored copy of it.

    The copy is made when the job first reads the file, so that later edits do not affect new workers. `root` is the
    script's folder, and `args` are its command-line arguments.
    """

    def __init__(self, files: SetupFiles, orders: SetupOrders, root: str, args: Sequence[str]) -> None:
        self.files = files
        self._orders = orders
        self.is_in_setup = True
        self._roots = tuple(f"{os.path.realpath(folder)}/" for folder in (root, os.getcwd()))
        self._named = {located(word.rpartition("=")[2].removeprefix("@")) for word in args if word.endswith(SUFFIXES)}
        self._process = os.getpid()
        self._host = socket.gethostname()
        self._began_at = time.time()
        self._was_edited: dict[str, bool] = {}  # for each pinned file, at this process's first read
        self._counts: Counter[str] = Counter()
        self._marked: set[tuple[str, str]] = set()
        self._reported: set[str] = set()

    def copy_of(self, path: str) -> Path | None:
        """Return the path of a copy that preserves the configuration file `path` as the job first read it.

        The first read creates the copy. Returns None if the caller should open the original, for example because the
        job itself writes to that file.
        """
        if os.getpid() != self._process or not self._is_candidate(path):  # a forked loader never ends its set-up
            return None
        if any(self.files.has_mark(name, WRITTEN) for name in {path, os.path.realpath(path)}):
            return None
        if (copy := self.files.find(path, self._host) or self._pin(path)) is None:
            return None
        is_edited = differs(path, copy)
        self._counts[Path(path).suffix] += path not in self._was_edited
        if self._was_edited.setdefault(path, is_edited) != is_edited and not (self.files.folder / TRAINED).exists():
            self._mark(path, LIVE)  # the first set-up reads it again, so it may be waiting for another program
        is_live = self._has_own_mark(path) or self.files.has_mark(path, LIVE)
        if is_edited and is_live:
            self._report(f"{path} has changed, and is not pinned because the job reads it repeatedly")
        elif is_edited:
            self._report(f"{path} has changed on the disk; this worker reads it as the job first did")
        return None if is_live else copy

    def note_read(self, name: str) -> None:
        """Record that the script is reading the file `name` during training.

        Workers normally read configuration files from copies that hide later edits. A file that is read again during
        training may be meant to change, so from now on they read the original.
        """
        if self._counts[os.path.splitext(name)[1]] and (path := located(name)) in self._was_edited:
            self._mark(path, LIVE)

    def note_change(self, path: str) -> None:
        """Record that the script is about to modify or delete the file `path`.

        Workers normally read configuration files from copies that the job saved on first use. From now on they read
        this file directly, so that they see the change.
        """
        if self._is_candidate(path) and (len(self._marked) < MARKS_KEPT or self.files.find(path, self._host)):
            self._mark(path, WRITTEN)
            self._mark(os.path.realpath(path), WRITTEN)

    def note_folder_change(self, folder: str) -> None:
        for path, _ in self.files.copies():
            if path.startswith(f"{folder}/"):
                self._mark(path, WRITTEN)

    def _is_candidate(self, path: str) -> bool:
        if not path.endswith(SUFFIXES) or is_installed_file(path):
            return False
        below = min((path[len(root) - 1 :] for root in self._roots if path.startswith(root)), key=len, default=path)
        if SECRET_NAME.search("/".join(below.split("/")[-2:])):
            return False
        may_be_state = self._orders.restarts and path.endswith(AMBIGUOUS)
        is_foreign = (below == path and path.startswith(SYSTEM)) or OF_TOOLS.search(below)
        return path in self._named or not (may_be_state or is_foreign)

    def _pin(self, path: str) -> Path | None:
        if self._counts[suffix := Path(path).suffix] >= FILES_PER_SUFFIX:
            self._report(f"only the first {FILES_PER_SUFFIX} {suffix} files that the set-up reads are pinned")
            return None
        try:
            status = os.stat(path)
            if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES:
                return None
            data = Path(path).read_bytes()
        except OSError:  # the script gets this error from its own call
            return None
        if SECRET_TEXT.search(data):
            return None
        if known_secrets.redact(text := data.decode(errors="replace")) != text:
            self._report(f"{path} holds a secret and is therefore not pinned, so do not edit it while the job runs")
            return None
        if self._orders.stored_at < status.st_mtime < self._began_at:
            self._report(f"{path} was changed after the job's start and before it was pinned; it is read as it is now")
        try:
            # On another file system, each host may have a file of its own at this path.
            is_shared = path.startswith(self._roots) or status.st_dev == self.files.folder.stat().st_dev
            return self.files.add(path, data, "" if is_shared else self._host)
        except OSError as error:
            self._report(f"{path} cannot be pinned ({error.strerror}), so do not edit it while the job runs")
            return None

    def _has_own_mark(self, path: str) -> bool:
        return (path, LIVE) in self._marked or (path, WRITTEN) in self._marked

    def _mark(self, path: str, mark: str) -> None:
        if (path, mark) not in self._marked:
            self._marked.add((path, mark))
            with suppress(OSError):
                self.files.mark(path, mark)

    def _report(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            print(f"orch: {message}", file=sys.stderr)


_reads: PinnedReads | None = None


def install(orders: SetupOrders, root: str, args: Sequence[str]) -> None:
    """Patch ``open`` to read each configuration file from a copy that was saved when the job first read it.

    All workers thus see the same configuration, even if the user edits it. `end_setup` removes the patch when training
    begins.
    """
    global _reads
    folder = Path(next(filter(os.path.isdir, orders.folders), orders.folders[-1]))
    with suppress(OSError):  # reported for each file
        folder.mkdir(mode=0o700, exist_ok=True)
    _reads = PinnedReads(SetupFiles(folder), orders, root, args)
    audit_events.listen(AUDIT, EVENTS, _audit)
    if orders.only_modules:
        return
    pinned_open = _PinnedOpen(builtins.open)
    for module in (builtins, io):
        OPEN.set(module, "open", pinned_open)


def end_setup() -> None:
    """Restore the normal ``open``, because training has begun.

    Until now, ``open`` read configuration files from copies that were saved when the job first read them.
    """
    if _reads is None or not _reads.is_in_setup:
        return
    _reads.is_in_setup = False
    for names in (vars(builtins), vars(io)):
        if isinstance(names["open"], _PinnedOpen):
            names["open"] = names["open"].original
    with suppress(OSError):
        (_reads.files.folder / TRAINED).touch(0o600)


def module_source(path: str) -> bytes | None:
    """Return the contents that the source file `path` had when the job first imported it.

    Returns None if the job uses no saved copy of that file. The caller should then read the file itself.
    """
    copy = None if _reads is None else _reads.copy_of(located(path))
    return None if copy is None else copy.read_bytes()


def located(path: str) -> str:
    """Return the absolute path of a file, with symbolic links resolved in all but the last component."""
    folder, name = os.path.split(path)
    return os.path.join(os.path.realpath(folder), name)


class _PinnedOpen:
    """A replacement for ``open`` that redirects reads of configuration files to the job's stored copies.

    It is an object so that, like a built-in function, it does not become a method when it is assigned in a class.
    """

    def __init__(self, original: Any) -> None:
        functools.update_wrapper(self, original)
        self.original = original

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, ("builtins:open",)

    def __call__(self, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        is_read = mode in ("r", "rb", "rt") and len(args) < 6 and not options.get("opener")  # the sixth is the opener
        if is_read and _reads and _reads.is_in_setup and (name := _name(file)).endswith(SUFFIXES):
            is_from_orch = _caller(sys._getframe().f_back).startswith(PREFIX)
            if not is_from_orch and (copy := _reads.copy_of(located(name))) is not None:
                options["opener"] = lambda _, flags: os.open(copy, flags)  # the file object keeps the original name
        return self.original(file, mode, *args, **options)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if _reads is not None:
        with suppress(OSError, ValueError):
            _observe(_reads, event, args, sys._getframe(1).f_back)  # the caller of the hook


def _observe(reads: PinnedReads, event: str, args: tuple[Any, ...], frame: FrameType | None) -> None:
    if event == "open" and not _name(args[0]).endswith(SUFFIXES):
        return
    if (caller := _caller(frame)).startswith(PREFIX):
        return
    if event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR):
        if not reads.is_in_setup and caller != "shutil":  # a copy beside each checkpoint does not affect training
            reads.note_read(_name(args[0]))
    elif event != "os.remove" or args[1] == -1:  # otherwise the name is relative to a descriptor, as in `rmtree`
        for name in (_name(args[at]) for at in CHANGES.get(event, (0,))):
            if os.path.isdir(args[0]):
                reads.note_folder_change(located(name.rstrip("/")))
            else:
                reads.note_change(located(name))


def _name(file: object) -> str:
    return os.fsdecode(file) if isinstance(file, str | bytes | os.PathLike) else ""


def _caller(frame: FrameType | None) -> str:
    """Return the name of the module that accesses a file, directly or through pathlib."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        is_wrapper = frame.f_code.co_qualname in ("_PinnedOpen.__call__", "SharedLogs._open_in_later_setup")
        if not (is_wrapper or module.startswith("pathlib")):
            return module
        frame = frame.f_back
    return ""
