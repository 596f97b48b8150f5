"""Copying of a pod's output to a local file, without duplicate lines across broken connections and restarts.

Kubernetes timestamps each line to the nanosecond. The file's modification time is set to the timestamp of its last
line, and copying resumes after that time. A lock on the file keeps a second process from copying at the same time.
"""

import fcntl
import os
import re
import threading
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from orch_launch_kubernetes.kubectl import Kubectl

STAMP = re.compile(rb"(\S+T[\d:]+)(?:\.(\d+))?(Z|[+-]\d\d:\d\d) ")
SECOND = 1_000_000_000


class Log:
    """A background copy of a pod's output to a file, which runs until the output ends or :meth:`close` is called.

    `options` are for `kubectl logs`, such as --follow. If the copy ends too early, a new Log for the same file resumes
    it. The constructor raises BlockingIOError if another Log is writing to the file.
    """

    def __init__(self, kubectl: Kubectl, pod: str, path: Path, options: Sequence[str] = ()) -> None:
        self._file = _locked(path)
        try:
            self._seen = _position(self._file)
            since = datetime.fromtimestamp(self._seen // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            self._kubectl = kubectl.start(
                "logs", pod, "--container=orch", "--timestamps", f"--since-time={since}", *options
            )
        except BaseException:
            self._file.close()
            raise
        self.progress_at = time.monotonic()  # when the last line arrived
        self._thread = threading.Thread(target=self._copy, name=f"log of {pod}", daemon=True)
        self._thread.start()

    def has_ended(self, timeout_s: float = 0.0) -> bool:
        """Wait up to `timeout_s` for the copy to end, and return whether it has."""
        self._thread.join(max(0.0, timeout_s))
        return not self._thread.is_alive()

    def close(self) -> bool:
        """Stop copying, and return whether kubectl had delivered all output."""
        if self._thread.is_alive():
            self._kubectl.kill()
            self._thread.join()
        return self._kubectl.wait() == 0

    def _copy(self) -> None:
        assert self._kubectl.stdout is not None
        with self._kubectl.stdout as lines, self._file as file:
            for line in lines:
                self.progress_at = time.monotonic()
                if not line.endswith(b"\n") and self._kubectl.wait():
                    return  # the connection broke in this line, and the next copy gets all of it
                stamp = STAMP.match(line)
                if stamp is not None and (printed_at := _nanoseconds(stamp)) > self._seen:
                    _append(file, line[stamp.end() :].removesuffix(b"\n") + b"\n", printed_at)


def add_note(path: Path, text: str) -> None:
    """Append a message to an output file, unless it is the file's last line. Copying still resumes where it stopped.

    Raises BlockingIOError if a Log is writing to the file.
    """
    line = f"orch: {text}.\n".encode()
    with _locked(path) as file:
        if os.pread(file.fileno(), len(line), max(0, file.tell() - len(line))) != line:
            _append(file, line, _position(file))


def _locked(path: Path) -> IO[bytes]:
    file = path.open("a+b", buffering=0)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        file.close()
        raise
    return file


def _position(file: IO[bytes]) -> int:
    status = os.fstat(file.fileno())
    return status.st_mtime_ns if status.st_size else 0


def _append(file: IO[bytes], line: bytes, position: int) -> None:
    file.write(line)
    os.utime(file.fileno(), ns=(position, position))


def _nanoseconds(stamp: re.Match[bytes]) -> int:
    seconds = datetime.fromisoformat((stamp[1] + stamp[3]).decode()).timestamp()
    return int(seconds) * SECOND + int((stamp[2] or b"").ljust(9, b"0"))
