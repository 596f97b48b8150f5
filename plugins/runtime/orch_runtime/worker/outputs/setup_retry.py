"""Retries of a script that fails before its training loop because the job's output files already exist.

Each attempt is a new process, which learns from a small file what to try. After the first failure, the worker restarts
at once with the job's output files hidden. If that attempt fails too, the failure is reported. If there is a third
attempt, its script sees the real time instead of the job's start time, so that it chooses new timestamped file names.
"""

import json
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from orch_runtime.local import known_secrets

ERROR_LENGTH = 4000


class Remedy(StrEnum):
    NONE = ""
    HIDE_OUTPUT = "hide output"
    REAL_CLOCK = "real clock"


class SetupRetry:
    """A file in which a worker whose script has failed before training records what its replacement should try.

    There are two remedies. One hides the job's output files from the script. The other lets the script see the real
    time instead of the job's start time, so that it chooses new timestamped file names.

    `run` is an identifier that changes whenever the whole job starts or restarts. A file that was written with a
    different identifier is ignored.

    Attributes:
        remedy: The remedy that this process should apply.
        error: The message with which the previous process failed.
    """

    def __init__(self, file: Path, run: str) -> None:
        self._file = file
        self._run = run
        self.remedy = Remedy.NONE
        self.error = ""
        with suppress(OSError, ValueError):
            noted_run, remedy, error = json.loads(file.read_bytes())
            if noted_run == run:
                self.remedy = Remedy(remedy)
                self.error = error

    def fail(self, error: str) -> bool:
        """Record that the script has failed before training, perhaps because its output files already exist.

        Normally the next process should try with those files hidden. The result is then True, which tells the caller to
        restart at once instead of reporting `error`.

        If the files were hidden already, the result is False. Any next process then sees the real time instead of the
        job's start time, so that it chooses new timestamped file names. The result is also False if the record cannot
        be saved.
        """
        remedy = Remedy.REAL_CLOCK if self.remedy is Remedy.HIDE_OUTPUT else Remedy.HIDE_OUTPUT
        try:
            self._file.parent.mkdir(mode=0o700, exist_ok=True)
            self._file.write_text(json.dumps([self._run, remedy, known_secrets.redact(error)[:ERROR_LENGTH]]))
        except OSError:  # without the note, the attempts would never end
            return False
        return remedy is Remedy.HIDE_OUTPUT

    def succeed(self) -> None:
        if self.remedy:
            with suppress(OSError):
                self._file.unlink()
