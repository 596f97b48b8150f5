"""Copying of a pod's output to a local file, without duplicate lines across broken connections and restarts.

Kubernetes timestamps each line to the nanosecond. The file's modification time is set to the timestamp of its last
line, and copying resumes after that time.
"""

import os
import re
import threading
from datetime import UTC, datetime
from pathlib import Path

from orch_launch_kubernetes.kubectl import Kubectl

STAMP = re.compile(rb"(\S+T[\d:]+)(?:\.(\d+))?(Z|[+-]\d\d:\d\d) ")
SECOND = 1_000_000_000


class Log:
    """A background copy of a pod's output to a file, which runs until the pod ends or :meth:`close` is called.

    If the copy ends too early (`has_ended`), a new Log for the same file resumes it.
    """

    def __init__(self, kubectl: Kubectl, pod: str, path: Path) -> None:
        self._path = path
        self._seen = path.stat().st_mtime_ns if path.exists() and path.stat().st_size else 0
        since = datetime.fromtimestamp(self._seen // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        self._kubectl = kubectl.start(
            "logs", pod, "--container=orch", "--follow", "--timestamps", f"--since-time={since}"
        )
        self._thread = threading.Thread(target=self._copy, name=f"log of {pod}", daemon=True)
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        return not self._thread.is_alive()

    def close(self, patience_s: float = 0.0) -> bool:
        """Wait up to `patience_s` for the output to end, stop copying, and return whether all output was read."""
        self._thread.join(patience_s)
        if self._thread.is_alive():
            self._kubectl.kill()
            self._thread.join()
        return self._kubectl.wait() == 0

    def _copy(self) -> None:
        assert self._kubectl.stdout is not None
        with self._kubectl.stdout as lines, self._path.open("ab", buffering=0) as file:
            for line in lines:
                stamp = STAMP.match(line)
                if stamp is not None and (printed_at := _nanoseconds(stamp)) > self._seen:
                    file.write(line[stamp.end() :])
                    os.utime(file.fileno(), ns=(printed_at, printed_at))


def _nanoseconds(stamp: re.Match[bytes]) -> int:
    seconds = datetime.fromisoformat((stamp[1] + stamp[3]).decode()).timestamp()
    return int(seconds) * SECOND + int((stamp[2] or b"").ljust(9, b"0"))
