"""The rule that a log which every worker's set-up opens gets only the lines of the main worker.

All workers run ``logging.FileHandler("train.log")`` or ``log = open("train.log", "w")``, and write the same lines. So
each other worker's file descriptor is pointed at a file of its own in the job's folder.

An ordinary file is diverted only when the set-up ends, because the set-up may write it in order to read it. A logging
handler's file is diverted at once, so that the set-up neither adds lines to the main worker's log nor truncates it. The
file gets its lines back if the main worker turns out not to open that path. A set-up that runs again after training has
begun appends to its own file at once, too, because the real one has those lines already.
"""

import builtins
import io
import logging
import os
import shutil
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from logging.handlers import BaseRotatingHandler
from pathlib import Path
from typing import IO, Any

from orch_core.contracts.ids import MAIN
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.outputs.differences import tells_workers_apart
from orch_runtime.worker.outputs.file_events import is_observed, unobserved
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of

PATCH = Patch(
    "logging.FileHandler._open",
    "{builtins,io}.open",
    reason="Keeps the lines of the other workers out of a log file that the main worker writes too.",
    off="--no-integrations",
)
FOLDER = "other-workers"


class SharedLogs:
    """The diverter of the logs of one `process` other than the main worker, into a folder in `outputs`.

    `begun_anew` always holds the files that this process's set-up has deleted or overwritten so far.
    """

    def __init__(
        self, outputs: Path, process: str, record: OutputRecord, writers: OpenWriters, begun_anew: Container[str]
    ) -> None:
        self._begun_anew = begun_anew
        self._folder = outputs / FOLDER / process
        self._record = record
        self._writers = writers
        self._is_in_setup = True
        self._decided_at = 0  # the last step at which no handler was undecided
        self._diverted: dict[str, list[IO[Any]]] = {}  # the script's file objects, by the real path
        self._unused: dict[str, int] = {}  # the sizes of the own files that training has not written, by the real path
        self._undecided: list[tuple[logging.FileHandler, str, IO[Any]]] = []  # with the real path and the own file

    @contextmanager
    def diverting_handlers(self) -> Iterator[None]:
        """Return a context for the whole script, in which logging handlers get files of their own."""
        plain = logging.FileHandler._open

        def open_log(handler: logging.FileHandler) -> IO[Any]:
            return self._open_for(handler, plain)

        if self._record.has_trained:
            PATCH.replace_function("open", self._open_in_later_setup, builtins, io)
        with PATCH.temporarily(logging.FileHandler, "_open", open_log):
            try:
                yield
            finally:
                self._settle_handlers()

    def _open_in_later_setup(
        self, plain: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any
    ) -> Any:
        """Open a file, or this worker's own in place of a log. `pinned_reads.py` skips this method by its name."""
        is_append = self._is_in_setup and "a" in mode and "+" not in mode and isinstance(file, str | os.PathLike)
        if is_append and is_observed() and not options.get("opener"):
            with unobserved():
                path = os.path.realpath(os.fsdecode(file))
                if (
                    size_of(path)
                    and not self._record.is_library_cache(path)
                    and path not in self._begun_anew
                    and self._is_mains(path, appends=True)
                ):
                    own = self.own_path(path)
                    options["opener"] = lambda _, flags: os.open(own, flags, 0o666)
                    self._diverted.setdefault(path, []).append(opened := plain(file, mode, *args, **options))
                    self._record.add(path, Use.DIVERTED)
                    return opened
        return plain(file, mode, *args, **options)

    def end_setup(self) -> None:
        self._is_in_setup = False
        self._divert_open_files()

    def divert(self) -> None:
        """Decide about all open logs, now that even a slower main worker has opened its own."""
        self._settle_handlers()
        self._divert_open_files()

    def _divert_open_files(self) -> None:
        """Divert the files that the script has left open, if the main worker writes them too."""
        self._writers.find()
        self._writers.flush()
        for path in self._writers.buffered:
            with suppress(OSError):  # a full disk does not end training
                flags = self._writers.flags_of(path)
                appends = bool(flags & os.O_APPEND)
                if (appends or not flags & os.O_RDWR) and self._is_mains(path, appends=appends):
                    if flags & os.O_RDWR:  # the script may read its rows back
                        shutil.copyfile(path, self.own_path(path))
                    self._diverted.setdefault(path, []).extend(self._writers.redirect(path, self.own_path(path)))
                    self._record.add(path, Use.DIVERTED)
        self._unused = self._sizes()

    def note_rows(self, step: int) -> None:
        """Record the logs that training has begun to write. The main worker may have died before its first row."""
        if not self._undecided:
            self._decided_at = step
        elif step > self._decided_at + 1:  # the main worker has passed the line that has opened them
            self._settle_handlers()
        if not self._unused:
            return
        sizes = self._sizes()
        for path in [path for path, size in self._unused.items() if sizes[path] > size]:
            self._record.add(path, Use.DIVERTED_ROWS)
            del self._unused[path]

    @contextmanager
    def passing_on(self) -> Iterator[None]:
        """Return a context for code that runs in place of the main worker, whose lines reach the real logs."""
        sizes = self._sizes()
        try:
            yield
        finally:
            for path, size in self._sizes().items():
                if size > (start := sizes.get(path, 0)):
                    with unobserved(), suppress(OSError), open(self.own_path(path), "rb") as own:
                        own.seek(start)
                        with open(path, "ab") as real:
                            shutil.copyfileobj(own, real)

    @unobserved()
    def _sizes(self) -> dict[str, int]:
        for file in chain(*self._diverted.values()):
            with suppress(OSError, ValueError):  # the script may have closed it
                file.flush()
        return {path: size_of(str(self.own_path(path))) for path in self._diverted}

    def _open_for(self, handler: logging.FileHandler, plain: Callable[[logging.FileHandler], IO[Any]]) -> IO[Any]:
        path = os.path.realpath(handler.baseFilename)
        is_regular = os.path.isfile(path) or (os.path.isdir(os.path.dirname(path)) and not os.path.lexists(path))
        if not (is_regular and is_observed()):
            return plain(handler)
        with unobserved(), suppress(OSError):
            own = self.own_path(path).open(handler.mode, encoding=handler.encoding, errors=handler.errors)
            if not self._is_in_setup and self._is_mains(path, appends="a" in handler.mode):
                self._keep_diverted(handler, path)
            else:
                self._undecided.append((handler, path, own))
            return own
        return plain(handler)

    @unobserved()
    def _settle_handlers(self) -> None:
        """Give the logs that only this worker writes, such as `rank1.log`, their real files."""
        self._is_in_setup = False
        while self._undecided:
            handler, path, own = self._undecided.pop(0)
            with suppress(OSError):
                if self._is_mains(path, appends="a" in handler.mode):
                    self._keep_diverted(handler, path)
                    continue
                is_continued = "a" in handler.mode or bool(self._record.use_of(path))
                _move_back(own, path, is_continued=is_continued)
                self._record.add(path, Use.WRITTEN_IN_SETUP)
                self._writers.note_open(path, os.path.getsize(path))

    def _keep_diverted(self, handler: logging.FileHandler, path: str) -> None:
        self._diverted.setdefault(path, [])  # a handler flushes each record itself
        self._record.add(path, Use.DIVERTED)
        if isinstance(handler, BaseRotatingHandler):  # it would rename the main worker's files
            handler.baseFilename = str(self.own_path(path))

    def _is_mains(self, path: str, *, appends: bool) -> bool:
        """Return whether the main worker writes `path`, and this worker's lines do not belong there too."""
        self._record.refresh()
        if not self._record.use_of(path, MAIN) & (Use.WRITTEN_IN_SETUP | Use.WRITTEN):
            return False
        may_add_own_lines = appends and not self._record.is_adapted and tells_workers_apart()
        return not may_add_own_lines

    def own_path(self, path: str) -> Path:
        own = self._folder / path.removeprefix(f"{self._record.root}/").lstrip("/")
        own.parent.mkdir(parents=True, exist_ok=True)
        return own


def _move_back(own: IO[Any], path: str, *, is_continued: bool) -> None:
    """Move what the script has written to the file `own` into the file `path`, where its further lines go too."""
    if not own.closed:
        own.flush()
    with open(path, "ab") as real:
        if not is_continued:
            real.truncate(0)
        if not own.closed:
            os.dup2(real.fileno(), own.fileno(), inheritable=False)
        with suppress(FileNotFoundError):  # another handler of the same path has moved it already
            real.write(Path(own.name).read_bytes())
            os.unlink(own.name)
