"""Capture of worker output: all but its secrets goes to the worker's log file, and cleaned lines go to the display.

One thread reads all pipes, so a worker never waits for a terminal. The file is complete, while the display may drop
lines. Carriage returns, unterminated lines, megabytes per second and binary output are all handled.
"""

import errno
import fcntl
import os
import re
import selectors
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from orch_core.filesystem import is_full
from orch_runtime.local import known_secrets
from orch_runtime.local.priority import lower_priority

READ_SIZE = 256 * 1024
PIPE_SIZE = 1024 * 1024
LINE_LIMIT = 4096  # bytes shown per line; the log file has the whole line
# An unterminated line is shown after IDLE_S without new output, or every REFRESH_S if it keeps changing, as a progress
# bar does.
IDLE_S = 1.0
REFRESH_S = 5.0
TICK_S = 0.25
HOLD_S = 0.2  # how long an unterminated line waits for its rest, in which a secret may continue
DRAIN_S = 1.0  # longest time a pipe is read after its worker exits, if another process keeps writing

ESCAPES = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b[\]PX^_][^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]?")
CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")

Show = Callable[[str, str], None]  # (worker's id, text of whole lines)


def clean(text: str) -> str:
    """Remove the control characters and escape sequences that could confuse a terminal. Tabs and newlines are kept."""
    if "\x1b" in text:
        text = ESCAPES.sub("", text)
    return CONTROLS.sub("", text)


@dataclass(slots=True)
class Lines:
    """An incremental splitter of raw output into printable lines. It does no I/O; the caller passes in the time."""

    tail: bytes = b""  # the unterminated line
    skipped: int = 0  # bytes of that line beyond the limit
    fed_at: float = 0.0
    shown_at: float = 0.0  # when that line began or was last shown

    def feed(self, data: bytes, now: float) -> str:
        """Add output, and return the lines that it completes, each with a trailing newline."""
        self.fed_at = now
        if not self.tail:
            self.shown_at = now
        head, newline, rest = data.rpartition(b"\n")
        text = ""
        if newline:
            first, *more = head.split(b"\n")
            self._extend(first)
            text = self._take(now) + _block(more)
        self._extend(rest)
        return text

    def overdue(self, now: float) -> str:
        """Return an unfinished line of output, such as a progress bar, that should be shown without its newline.

        It is due when the output has paused, or when nothing has been shown for a while. If nothing is due, return "".
        """
        idle = now - self.fed_at >= IDLE_S
        if self.tail.strip() and (idle or now - self.shown_at >= REFRESH_S) and not self.skipped:
            return self._take(now)
        return ""

    def end(self) -> str:
        """Return the remaining unterminated line at the end of the output, or "" if there is none."""
        return self._take(self.fed_at) if self.tail else ""

    def _extend(self, data: bytes) -> None:
        """Append `data` to the unfinished line of a worker's output.

        A carriage return discards the text before it, as when a progress bar is redrawn. If the carriage return is the
        last byte so far, the text is kept for now, because the byte may be the start of a CRLF line ending.
        """
        body, returned, new = data.rpartition(b"\r")
        if returned and new:
            self.tail = new[:LINE_LIMIT]
            self.skipped = max(0, len(new) - LINE_LIMIT)
            return
        if returned:
            self._extend(body)
            if not self.tail.endswith(b"\r"):
                self.tail += b"\r"
            return
        if data and self.tail.endswith(b"\r"):
            self.tail = b""
            self.skipped = 0
        room = max(0, LINE_LIMIT - len(self.tail))
        self.skipped += max(0, len(data) - room)
        self.tail += data[:room]

    def _take(self, now: float) -> str:
        text = _line(self.tail, self.skipped)
        self.tail = b""
        self.skipped = 0
        self.shown_at = now
        return text


def _block(lines: list[bytes]) -> str:
    """Decode lines of worker output, remove terminal control characters, and return the lines as one string.

    Large output is mostly plain text. For speed, such text is processed all at once instead of line by line.
    """
    joined = b"\n".join(lines)
    if not lines or b"\r" in joined or b"\x1b" in joined or max(map(len, lines)) > LINE_LIMIT:
        return "".join([_line(line) for line in lines])
    return clean(joined.decode("utf-8", "replace")) + "\n"


def _line(line: bytes, skipped: int = 0) -> str:
    line = line.rstrip(b"\r")
    if b"\r" in line:
        line = line.rpartition(b"\r")[2]
    skipped += max(0, len(line) - LINE_LIMIT)
    text = clean(line[:LINE_LIMIT].decode("utf-8", "replace"))
    return f"{text} [... {skipped} more bytes, see the log]\n" if skipped else f"{text}\n"


@dataclass(slots=True)
class Redactor:
    """A filter that removes secrets from raw output, even if a read ends within one. The caller passes in the time."""

    secrets: known_secrets.Secrets
    held: bytes = b""  # the unterminated line
    held_at: float = 0.0

    def feed(self, data: bytes, now: float) -> bytes:
        """Add output, and return the redacted lines that it completes."""
        data = self.held + data
        end = max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
        if len(data) - end > PIPE_SIZE:
            end = data.rfind(b" ", -READ_SIZE) + 1 or len(data)
        if end or not self.held:
            self.held_at = now
        self.held = data[end:]
        return self._redacted(data[:end])

    def overdue(self, now: float) -> bytes:
        """Return the redacted unterminated line if it has waited long enough for its rest, and otherwise b""."""
        return self.end() if self.held and now - self.held_at >= HOLD_S else b""

    def end(self) -> bytes:
        """Return the redacted unterminated line."""
        held, self.held = self.held, b""
        return self._redacted(held)

    def _redacted(self, data: bytes) -> bytes:
        return self.secrets.redact(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")


@dataclass(slots=True)
class _Source:
    worker: str
    pipe: int
    files: tuple[int, ...]
    redactor: Redactor
    shown: bool = True  # whether the output is also displayed
    lines: Lines = field(default_factory=Lines)
    ended_at: float | None = None  # when the worker exited


class LogPump:
    """The thread that copies the output of all child processes from their pipes to log files and to the display.

    The callback `show` displays the output. It runs on this thread and must not block. `on_full` is called each time a
    log cannot be written because the job's disk is full. Other write errors are passed to `warn`, but only the first
    time.
    """

    def __init__(self, show: Show, warn: Callable[[str], None]) -> None:
        self._show = show
        self._warn = warn
        self.on_full: Callable[[], None] | None = None
        self._warned = False
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._selector.register(self._wake_read, selectors.EVENT_READ)
        self._lock = threading.Lock()
        self._coming: list[_Source] = []
        self._ended: set[str] = set()
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="log-pump", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def open(self, worker: str, path: Path, *, shown: bool = True, copy: Path | None = None) -> int:
        """Create a pipe for a new worker's output, and return the file descriptor of its write end.

        The caller must close the descriptor after starting the worker. The output is appended to the file `path`, and
        also to the file `copy` if that is given. If `shown` is true, the output is displayed too, even if the files
        cannot be created. Raises OSError if the pipe cannot be created.
        """
        read, write = os.pipe2(os.O_CLOEXEC)
        files: list[int] = []
        for target in (path,) if copy is None else (path, copy):
            try:
                files.append(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600))
            except OSError as error:
                self._report(worker, error, is_copy=target != path)
        os.set_blocking(read, False)
        with suppress(OSError):  # the user's limit on pipe memory is reached; the default size works too
            fcntl.fcntl(write, fcntl.F_SETPIPE_SZ, PIPE_SIZE)
        with self._lock:
            self._coming.append(_Source(worker, read, tuple(files), Redactor(known_secrets.current()), shown))
        self._poke()
        return write

    def ended(self, worker: str) -> None:
        """Record that a worker has exited, so that its pipe is drained and closed without waiting for more output."""
        with self._lock:
            self._ended.add(worker)
        self._poke()

    def close(self, timeout_s: float = 5.0) -> None:
        """Drain all pipes and stop the thread. Idempotent."""
        with self._lock:
            self._closing = True
        self._poke()
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        if not self._thread.is_alive() and self._wake_write >= 0:
            os.close(self._wake_write)
            self._wake_write = -1

    def _poke(self) -> None:
        if self._wake_write >= 0:
            with suppress(BlockingIOError, BrokenPipeError):  # the thread is already awake, or has exited
                os.write(self._wake_write, b"x")

    def _run(self) -> None:
        lower_priority()
        sources: dict[int, _Source] = {}
        while not self._closing or sources or self._coming:
            closing = self._closing  # read before the pipes, or output that arrives just before close() would be lost
            self._admit(sources)
            busy = self._turn(sources)
            now = time.monotonic()
            for source in list(sources.values()):
                if source.pipe not in busy:
                    self._pass_on(source, source.redactor.overdue(now))
                self._display(source, source.lines.overdue(now))
                drained = source.ended_at is not None and (source.pipe not in busy or now - source.ended_at > DRAIN_S)
                if drained or (closing and source.pipe not in busy):
                    self._finish(source, sources)
        self._selector.close()
        os.close(self._wake_read)

    def _turn(self, sources: dict[int, _Source]) -> set[int]:
        """Read once from every pipe that is ready, and return the descriptors that had data."""
        busy = set()
        for key, _ in self._selector.select(TICK_S):
            if key.fd == self._wake_read:
                os.read(self._wake_read, READ_SIZE)
                continue
            source = sources[key.fd]
            try:
                data = os.read(source.pipe, READ_SIZE)
            except BlockingIOError:
                continue
            if data:
                busy.add(source.pipe)
                self._pass_on(source, source.redactor.feed(data, time.monotonic()))
            else:
                self._finish(source, sources)
        return busy

    def _admit(self, sources: dict[int, _Source]) -> None:
        with self._lock:
            coming, self._coming = self._coming, []
            ended, self._ended = self._ended, set()
        for source in coming:
            sources[source.pipe] = source
            self._selector.register(source.pipe, selectors.EVENT_READ)
        for source in sources.values():
            if source.worker in ended and source.ended_at is None:
                source.ended_at = time.monotonic()

    def _finish(self, source: _Source, sources: dict[int, _Source]) -> None:
        if sources.pop(source.pipe, None) is None:
            return
        self._selector.unregister(source.pipe)
        self._pass_on(source, source.redactor.end())
        self._display(source, source.lines.end())
        for descriptor in (source.pipe, *source.files):
            with suppress(OSError):  # a network file system reports failed writes here
                os.close(descriptor)

    def _pass_on(self, source: _Source, data: bytes) -> None:
        if data:
            self._write(source, data)
            self._display(source, source.lines.feed(data, time.monotonic()))

    def _display(self, source: _Source, text: str) -> None:
        if text and source.shown:
            self._show(source.worker, text)

    def _write(self, source: _Source, data: bytes) -> None:
        for file in source.files:
            try:
                view = memoryview(data)
                while view:
                    view = view[os.write(file, view) :]
            except OSError as error:
                self._report(source.worker, error, is_copy=file != source.files[0])

    def _report(self, worker: str, error: OSError, *, is_copy: bool) -> None:
        if self.on_full is not None and is_full(error) and not is_copy:
            self.on_full()
        elif not self._warned:
            self._warned = True
            why = "the disk is full" if error.errno == errno.ENOSPC else (error.strerror or str(error))
            self._warn(f"the log of {worker} cannot be written ({why}); training continues without it")
