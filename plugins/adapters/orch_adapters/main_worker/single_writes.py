"""The rule that only one worker adds to the script's logs, so that they have each row once.

A script for one process needs no test for the main process around ``open("scores.csv", "a")``, nor around an *update*:
code that reads `scores.json` and writes it back with another row. But every worker runs those lines, with the same
values. So all workers but the main one get an anonymous file in its place. The null device would not do, because
`os.fsync` fails on it.

Every worker writes a file that it has not read, because the script may go on to rename it, or give it to a subprocess.
So another worker may be the first to create the table. It then makes the table's updates until the next step.
"""

import builtins
import fcntl
import hashlib
import io
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import is_own_module
from orch_runtime.api.training import AdapterSession, calling_frames, open_for_writing, outputs_folder, unobserved

PATCH = Patch(
    "{builtins,io}.open",
    reason="Discards what a script for one process adds to a file, on all workers but one.",
    off="--no-integrations",
)
# These packages open what their caller names.
PASS_ON = ("pandas", "numpy", "pathlib", "codecs", "gzip", "bz2", "lzma", "fsspec", "jsonlines")
LOADS_SAMPLES = ("torch.utils.data.", "orch_runtime.worker.data.", "orch_streams.")
CREATED = "created"  # a folder with notes that say in which step the main worker, or another, has created a file
PATIENCE_S = 2.0  # for another worker that is writing a file
POLL_S = 0.005


def discard_while(
    session: AdapterSession, is_same_on_all: Callable[[], bool], discarded: Callable[[str], None]
) -> None:
    """Apply the rule to this process's script whenever `is_same_on_all()` says that all workers run its present line.

    `discarded` gets the path of each file that this worker leaves to the main worker.
    """
    if session.folder is None:
        return
    session.outputs.is_same_on_all = is_same_on_all
    training_thread = threading.get_native_id()  # a forked process has another one
    files = _StandIns(session, outputs_folder(session.folder, session.spec.name) / CREATED, discarded)

    def open_file(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        is_candidate = isinstance(file, str | os.PathLike) and threading.get_native_id() == training_thread
        if is_candidate and is_same_on_all() and _is_by_script(sys._getframe(1)):
            with unobserved():
                if (stand_in := files.stand_in(os.path.abspath(os.fsdecode(file)), mode)) is not None:
                    return original(f"/proc/self/fd/{stand_in}", mode, *args, **options)
        return original(file, mode, *args, **options)

    PATCH.replace_function("open", open_file, builtins, io)


class _StandIns:
    """The anonymous files that one worker's script gets in place of real ones. `notes` is the folder `CREATED`."""

    def __init__(self, session: AdapterSession, notes: Path, discarded: Callable[[str], None]) -> None:
        self._session = session
        self._notes = notes
        self._discarded = discarded
        self._step = -1  # of the next three attributes
        self._read: set[str] = set()  # since their last write
        self._written: set[str] = set()  # for real, and without having been read
        self._updated: dict[str, int] = {}  # the descriptors of the stand-ins for updated files
        self._held_open: set[str] = set()  # by a writer, so that waiting for it is useless
        self._appended = _anonymous(copy_of=None)  # the newest stand-in for an append

    def stand_in(self, path: str, mode: str) -> int | None:
        """Return the descriptor of the file that the script gets for `path` and `mode`, or None for the real one."""
        self._follow_step()
        if "a" in mode:
            return None if self._session.is_main else self._for_append(path, mode)
        if "r" in mode and "+" not in mode:
            self._read.add(path)
            if path not in self._updated:
                self._await_writers(path)
            return self._updated.get(path)
        is_update = path in self._read if "w" in mode else "r" in mode and "b" not in mode  # "r+b" may map an array
        self._read.discard(path)
        if is_update and os.path.isfile(path):
            return None if self._makes_updates(path) else self._for_update(path, mode)
        self._forget(path)
        self._note_write(path)
        return None

    def _for_append(self, path: str, mode: str) -> int:
        self._discarded(path)
        os.close(self._appended)
        self._appended = _anonymous(copy_of=path if "+" in mode else None)
        return self._updated.get(path, self._appended)

    def _for_update(self, path: str, mode: str) -> int:
        if not self._session.is_main:
            self._discarded(path)
        if path not in self._updated:
            self._updated[path] = _anonymous(copy_of=path if "r" in mode else None)
        return self._updated[path]

    def _follow_step(self) -> None:
        """Return to the real files once a step has shown that the other workers are done with them."""
        if self._step != self._session.steps_applied:
            self._step = self._session.steps_applied
            self._read.clear()
            self._written.clear()
            for path in [*self._updated]:
                self._forget(path)

    def _forget(self, path: str) -> None:
        if (copy := self._updated.pop(path, None)) is not None:
            os.close(copy)

    def _makes_updates(self, path: str) -> bool:
        """Return whether this worker is the one that updates `path` in the present step."""
        if self._session.is_main:
            return path in self._written or not self._is_new(path, of_main=False)
        return path in self._written and not self._is_new(path, of_main=True)  # it may be a scratch file of its own

    def _note_write(self, path: str) -> None:
        """Record that this worker writes `path` anew. A note also holds when the job repeats the present step."""
        self._written.add(path)
        is_main = self._session.is_main
        if not os.path.lexists(path) or (is_main and self._is_new(path, of_main=False)):
            with suppress(OSError):  # a full disk does not end training
                self._notes.mkdir(exist_ok=True)
                self._note_of(path, of_main=is_main).write_text(self._moment)

    def _is_new(self, path: str, *, of_main: bool) -> bool:
        """Return whether the main worker, or else another one, has created `path` in the present step."""
        with suppress(OSError):
            return self._note_of(path, of_main=of_main).read_text() == self._moment
        return False

    def _note_of(self, path: str, *, of_main: bool) -> Path:
        name = hashlib.sha256(os.fsencode(os.path.relpath(path))).hexdigest()[:32]
        return self._notes / f"{name}-{'main' if of_main else 'other'}"

    @property
    def _moment(self) -> str:
        return f"{self._session.decisions.began_at} {self._step}"

    def _await_writers(self, path: str) -> None:
        """Wait while another worker is writing `path`, or the script would read half of it."""
        if path in self._held_open or not _is_being_written(path):
            return
        if os.path.realpath(path) in open_for_writing().values():  # such as a temporary file of the script's
            return
        deadline = time.monotonic() + PATIENCE_S
        while _is_being_written(path):
            if time.monotonic() > deadline:
                self._held_open.add(path)
                return
            time.sleep(POLL_S)


def _anonymous(*, copy_of: str | None) -> int:
    """Return the descriptor of a new file without a name, which has the content of the file `copy_of`."""
    with tempfile.TemporaryFile() as file:
        if copy_of is not None:
            with suppress(FileNotFoundError), open(copy_of, "rb") as real:
                shutil.copyfileobj(real, file)
        return os.dup(file.fileno())


def _is_being_written(path: str) -> bool:
    """Return whether a process of this host has `path` open for writing, which makes Linux refuse a read lease."""
    if not os.path.isfile(path):
        return False
    try:
        with open(path, "rb", buffering=0) as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # a writer that arrives would otherwise end this process
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _is_by_script(caller: FrameType) -> bool:
    """Return whether the script opens the file, and not orch or a library for its own purposes, such as a lock.

    A data set's code does not count, because each worker loads other samples and so has rows of its own.
    """
    modules = (str(frame.f_globals.get("__name__")) for frame in calling_frames(caller))
    opener = next((name for name in modules if name.partition(".")[0] not in PASS_ON), "builtins")
    return is_own_module(opener) and not any(name.startswith(LOADS_SAMPLES) for name in modules)
