"""The files through which jobs on any hosts see whether another job still uses their `--autosave` folder.

Each agent rewrites its file in the folder's `live` while its job runs, also between two generations. A reader watches
for a change, and so compares no clocks. File locks would not do: some mounts lock only one host, and others keep the
lock of a host that has lost power.
"""

import contextlib
import hashlib
import os
import secrets
import socket
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.job import JobFile
from orch_runtime.api.host import pid_namespace

LIVE = "live"
BEAT_S = 1.0
POLL_S = 0.2
SILENCE_S = 10.0  # a job whose files do not change for so long counts as dead
ENDING_S = 300.0  # the longest wait for a job that is writing its last save
SIZE = 1024  # bytes; a file is overwritten in place, which a full disk allows


@dataclass(frozen=True, slots=True)
class Beat:
    """The content of an agent's file."""

    name: str  # of the job
    host: str
    namespace: str  # in which `pid` is valid
    pid: int
    count: int = 0
    is_ending: bool = False


def identity_of(job: JobFile) -> str:
    """Return an id that all hosts and generations of a job share, and that a repeated command does not."""
    return hashlib.sha256(f"{job.spec.name} {job.started_at!r}".encode()).hexdigest()[:16]


class Heartbeat:
    """An agent's file. A thread writes it, because a shared file system may block."""

    def __init__(self, folder: Path, job: str, name: str) -> None:
        self.is_ending = False
        self._path = folder / LIVE / f"{job}-{secrets.token_hex(4)}"
        self._beat = Beat(name, socket.gethostname(), pid_namespace(), os.getpid())
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="orch-live", daemon=True)

    def start(self) -> None:
        """Begin to write the file. Idempotent."""
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Delete the file. Idempotent."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(BEAT_S)

    def _run(self) -> None:
        while not self._closed.is_set():
            self._beat = replace(self._beat, count=self._beat.count + 1, is_ending=self.is_ending)
            with contextlib.suppress(OSError):  # the ranks report a folder that cannot be used
                self._path.parent.mkdir(parents=True, exist_ok=True)
                with open(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666), "wb") as file:
                    file.write(codec.encode(self._beat).ljust(SIZE))
            self._closed.wait(BEAT_S)
        with contextlib.suppress(OSError):
            self._path.unlink()


def find_running(folder: Path, job: str) -> Beat | None:
    """Return a heartbeat of the job if it is running, or None once it has ended or has been silent for SILENCE_S."""
    began_at = changed_at = time.monotonic()
    before = _read(folder, job)
    while before and time.monotonic() < changed_at + SILENCE_S:
        time.sleep(POLL_S)
        now = _read(folder, job)
        for beat in [beat for path, beat in now.items() if beat is not None and before.get(path) != beat]:
            if not beat.is_ending or time.monotonic() > began_at + ENDING_S:
                return beat
            changed_at = time.monotonic()
        before = now
    for path in _files(folder, job):
        with contextlib.suppress(OSError):
            path.unlink()
    return None


def _files(folder: Path, job: str) -> list[Path]:
    return [*(folder / LIVE).glob(f"{job}-{'[0-9a-f]' * 8}")]


def _read(folder: Path, job: str) -> dict[Path, Beat | None]:
    """Return the heartbeats of the job's agents that may be alive. None stands for a file that is being written."""
    beats: dict[Path, Beat | None] = {}
    for path in _files(folder, job):
        try:
            beat = codec.decode(Beat, path.read_bytes())
        except OSError, MalformedMessage:
            beats[path] = None
        else:
            if not _is_gone(beat):
                beats[path] = beat
    return beats


def _is_gone(beat: Beat) -> bool:
    """Return whether the agent has run on this host and has ended, so that there is no need to wait."""
    try:
        if beat.namespace == pid_namespace() != "unknown-":
            os.kill(beat.pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
