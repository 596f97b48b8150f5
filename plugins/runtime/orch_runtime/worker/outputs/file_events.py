"""Notification of listeners just before this process opens, renames, removes or creates a file or folder.

An audit hook (PEP 578) sees the calls of `open`, `os`, `pathlib` and `shutil` alike, and does not change them.
`torch.save` and the reader of safetensors open their files in C++, so they are wrapped. Other native code and child
processes are not seen, but the start of a child process is.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ContextDecorator, contextmanager
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

import torch

from orch_runtime.patch_registry import Patch
from orch_runtime.worker.internals import audit_events

PATCH = Patch(
    "sys.addaudithook",
    "torch.serialization._open_zipfile_writer",
    "torch.UntypedStorage.from_file",
    reason="Records which files the script uses, so that code which runs again cannot destroy them.",
    off="--no-integrations",
)
SYSTEM = ("/proc/", "/sys/", "/dev/null", "/dev/pts/", "/dev/tty", "/memfd:")


class Operation(StrEnum):
    READ = "read"
    TRUNCATE = "truncate"
    APPEND = "append"
    WRITE = "write"  # opens or creates a file in any other way
    REMOVE = "remove"
    RENAME = "rename"
    MAKE_FOLDER = "make folder"


class FileEvent(NamedTuple):
    """A file operation that the script is about to perform.

    Attributes:
        path: The file's absolute path. Symbolic links are resolved, except for reads, where that would be too slow.
        given: The absolute path with symbolic links left unresolved. It can be compared with the `path` of a read.
        source: The old path, if the operation is a rename.
        is_descriptor: Whether the file is opened with `os.open`, which suggests a library's lock or temporary file.
        link_target: The target of the symbolic link, if the operation creates one.
        starts_anew: Whether the file is opened with a mode such as "w", so that nothing of its content remains.
    """

    operation: Operation
    path: str
    given: str = ""
    source: str = ""
    is_descriptor: bool = False
    link_target: str = ""
    starts_anew: bool = False


# For each audit event: its operation, and the positions of its path and of that path's directory descriptor.
_EVENTS: dict[str, tuple[Operation, int, int | None]] = {
    "open": (Operation.WRITE, 0, None),
    "os.truncate": (Operation.TRUNCATE, 0, None),
    "os.remove": (Operation.REMOVE, 0, 1),
    "os.rmdir": (Operation.REMOVE, 0, 1),
    "os.rename": (Operation.RENAME, 1, 3),
    "os.mkdir": (Operation.MAKE_FOLDER, 0, 2),
    "os.link": (Operation.WRITE, 1, 3),
    "os.symlink": (Operation.WRITE, 1, 2),
}

_STARTS_PROCESS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.spawn", "os.fork", "os.forkpty"})
_AUDITED = frozenset({*_EVENTS, *_STARTS_PROCESS})


class _ThreadState(threading.local):
    exemptions = 0  # the open `unobserved` blocks


_listeners: list[Callable[[FileEvent], None]] = []
_process_listeners: list[Callable[[], None]] = []
_thread = _ThreadState()
_is_installed = False


@contextmanager
def listening(listener: Callable[[FileEvent], None]) -> Iterator[None]:
    """Call `listener` before each file operation of the script's threads. If it raises, the operation fails."""
    global _is_installed
    if not _is_installed:
        _is_installed = True
        audit_events.listen(PATCH, _AUDITED, _audit)
        if hasattr(torch.serialization, "_open_zipfile_writer"):
            PATCH.wrap(torch.serialization, "_open_zipfile_writer", _open_for_torch)
        PATCH.set(torch.UntypedStorage, "from_file", staticmethod(partial(_map_file, torch.UntypedStorage.from_file)))
        os.register_at_fork(after_in_child=_listeners.clear)
        os.register_at_fork(after_in_child=_process_listeners.clear)
    _listeners.append(listener)
    try:
        yield
    finally:
        if listener in _listeners:
            _listeners.remove(listener)


@contextmanager
def before_child_processes(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` before the script's threads start a process. This works only inside :func:`listening`."""
    _process_listeners.append(listener)
    try:
        yield
    finally:
        if listener in _process_listeners:
            _process_listeners.remove(listener)


class unobserved(ContextDecorator):  # noqa: N801  # like `contextlib.suppress`; every step enters it
    """A context that exempts this thread's file operations from orch's tracking of the script's files.

    orch uses this for its own file operations. Code in the block also sees any files that orch hides from the script.
    """

    def __enter__(self) -> None:
        _thread.exemptions += 1

    def __exit__(self, *_: object) -> None:
        _thread.exemptions -= 1


def is_observed() -> bool:
    return not (_thread.exemptions or threading.current_thread().name.startswith("orch-"))


def located(path: str) -> str:
    """Return an absolute path with symbolic links resolved in all but the last component."""
    folder, name = os.path.split(path.rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))


def _open_for_torch(original: Callable[..., Any], file: Any, *args: Any, **options: Any) -> Any:
    if isinstance(file, str | os.PathLike):
        _audit("open", (file, "w", os.O_WRONLY | os.O_TRUNC))
    return original(file, *args, **options)


def _map_file(original: Callable[..., Any], filename: Any, *args: Any, **options: Any) -> Any:
    _audit("open", (filename, "r", os.O_RDONLY))
    return original(filename, *args, **options)


def _audit(name: str, args: tuple[Any, ...]) -> None:
    if not (_listeners and is_observed()) or (name == "open" and isinstance(args[0], int)):
        return
    with unobserved():
        if name in _STARTS_PROCESS:
            for process_listener in [*_process_listeners]:
                process_listener()
            return
        try:
            event = _event_of(name, args)
        except OSError, TypeError, ValueError:  # the script gets the error of its own call
            return
        if not event.path.startswith(SYSTEM) and "/__pycache__" not in event.path:
            for listener in [*_listeners]:
                listener(event)


def _event_of(name: str, args: tuple[Any, ...]) -> FileEvent:
    operation, path_at, folder_at = _EVENTS[name]
    path = _path(args[path_at], None if folder_at is None else args[folder_at])
    given = os.path.abspath(path)
    if name == "open":
        if not (flags := args[2]) & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            return FileEvent(Operation.READ, given)
        operation = Operation.TRUNCATE if flags & os.O_TRUNC else Operation.APPEND if flags & os.O_APPEND else operation
    if folder_at is None:
        is_descriptor = args[1] is None
        starts_anew = name == "open" and operation is Operation.TRUNCATE and not is_descriptor
        return FileEvent(operation, os.path.realpath(path), given, is_descriptor=is_descriptor, starts_anew=starts_anew)
    source = located(_path(args[0], args[2])) if operation is Operation.RENAME else ""
    link_target = os.fsdecode(args[0]) if name == "os.symlink" else ""
    return FileEvent(operation, located(path), given, source, link_target=link_target)


def _path(path: Any, folder: int | None) -> str:
    if isinstance(path, int):
        return os.readlink(f"/proc/self/fd/{path}")
    return os.path.join("" if folder is None or folder < 0 else _path(folder, None), os.fsdecode(path))
