"""The claims that give an `--autosave` folder to one job at a time.

::

    starts/N/         claimed by each generation of each job, in ascending order
      JOB-RANDOM      the job's id, and a token by which the other ranks check that they see the same folder
      base            in a job's first claim: the newest save that the job has found

Only one process can create a given `starts/N`, and it does so only if the job of the previous claim is its own or is
not running (`heartbeats`). A job that was merely paused may have been taken for dead. That does no damage: it stops at
its next save, and the other job never loads a save that has appeared after its `base`.
"""

import contextlib
import os
import re
import secrets
import time
from pathlib import Path

from orch_core.filesystem import exists, write_atomically
from orch_torchrun import heartbeats
from orch_torchrun.process.save_folder import SaveFolder, age_of

TOKEN = re.compile(r"([0-9a-f]{16})(-[0-9a-f]{16})?")  # release 0.1.2 wrote only the random part
BASE = "base"


class Taken(Exception):
    """The error raised when another job uses the folder. Its text follows the folder's path in a message."""


class Claims:
    """The claims on an autosave folder, as one generation of a job reads and makes them. Methods raise OSError."""

    def __init__(self, folder: SaveFolder, job: str) -> None:
        self._folder = folder
        self._starts = folder.path / "starts"
        self._job = job
        self.start = 0  # of this generation
        self.own: set[int] = set()  # the starts of this job
        self._base: tuple[int, ...] = ()

    def claim(self) -> Path:
        """Claim the next start, and return a new file in the folder that all ranks must see. Raises Taken."""
        self._starts.mkdir(parents=True, exist_ok=True)
        start = max([0, *self._numbers(), *(age_of(name)[0] for name in self._folder.names())])
        while not self.start:
            job = self._await_job_of(start)
            if job not in ("", self._job) and (beat := heartbeats.find_running(self._folder.path, job)):
                raise Taken(f"is in use by the running job {beat.name} on {beat.host}; give each job its own folder")
            start += 1
            with contextlib.suppress(FileExistsError):
                (self._starts / str(start)).mkdir()
                self.start = start
        (token := self._starts / str(start) / f"{self._job}-{secrets.token_hex(8)}").touch()
        self.own = {number for number in self._numbers() if self._job_of(number) == self._job}
        self._settle_base()
        return token.relative_to(self._folder.path)

    def accepts(self, name: str) -> bool:
        """Return whether a save is this job's, or was there when the job began."""
        return age_of(name)[0] in self.own or age_of(name) <= self._base

    def check(self) -> None:
        """Raise Taken if another job has claimed the folder after this generation."""
        if any(self._job_of(number) not in ("", self._job) for number in self._numbers() if number > self.start):
            raise Taken("was taken over by another job while this one did not answer; give each job its own folder")

    def _settle_base(self) -> None:
        names = [record.name for record in self._folder.records()[0]]
        first = min((number for number in self.own if exists(self._starts / str(number) / BASE)), default=self.start)
        if first == self.start:
            write_atomically(self._starts / str(first) / BASE, "".join(names[-1:]).encode())
        self._base = age_of((self._starts / str(first) / BASE).read_text())
        if foreign := [name for name in names if age_of(name)[0] > first and not self.accepts(name)]:
            raise Taken(f"has the save {foreign[-1]} of a job that began after this one; give each job its own folder")

    def _numbers(self) -> list[int]:
        return [int(name) for name in os.listdir(self._starts) if name.isdecimal()]

    def _job_of(self, start: int) -> str:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            for found in filter(None, map(TOKEN.fullmatch, os.listdir(self._starts / str(start)))):
                return found[1]
        return ""

    def _await_job_of(self, start: int) -> str:
        """Return the job of a claim, whose token may not be written yet, or "" if it has none."""
        until = time.monotonic() + heartbeats.SILENCE_S
        while not (job := self._job_of(start)) and (self._starts / str(start)).is_dir() and time.monotonic() < until:
            time.sleep(heartbeats.POLL_S)
        return job
