"""The folder of `--autosave`: which saves are complete, which one continues the job, and which may be deleted.

::

    starts/N                  see `claims`
    live/                     see `heartbeats`
    N.SERIAL-step-STEP-VIEW/  a save of start N
      orch-owner              the folder's own name, so a copy is not taken for a save
      orch-record.json        written last: the save is complete
      orch-next.json          the next step's batches and loss, once they are known

Saves are ordered by start and serial, and nothing is ever overwritten. A rank 0 that was paused while the job moved on
can therefore only complete a save that is valid, and older than all of later starts. It deletes only saves that are
older than its own previous one, from which the others have resumed. So the generations of a job need
neither a lock nor a leader.
"""

import contextlib
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from orch_core.contracts import codec
from orch_core.contracts.errors import MalformedMessage
from orch_core.filesystem import exists, flush_folder, write_atomically

OWNER = "orch-owner"
DELETING = "orch-deleting"
RECORD = "orch-record.json"
NEXT = "orch-next.json"
NAME = re.compile(r"(\d+)\.(\d+)-step-\d+-\d+")
KEPT = 2


@dataclass(frozen=True, slots=True)
class Record:
    """The description of a complete save."""

    name: str
    stage: int  # counts the script's trainings, such as calls of `Trainer.train`
    command: tuple[str, ...]
    code: str  # the digest of the script's Python files
    files: dict[str, int]  # sizes by relative path
    facts: str  # the framework adapter's, as JSON
    version: Literal[1] = 1


def age_of(name: str) -> tuple[int, ...]:
    """Return the key that sorts the names of saves from old to new."""
    found = NAME.fullmatch(name)
    return () if found is None else tuple(map(int, found.groups()))


class SaveFolder:
    """Access to the folder. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def names(self) -> list[str]:
        """Return the names of the subfolders that may be saves, oldest first."""
        names = [name for name in os.listdir(self.path) if age_of(name) and not (self.path / name).is_symlink()]
        return sorted(names, key=age_of)

    def records(self) -> tuple[list[Record], list[str]]:
        """Return the records of the usable saves and the names of the damaged ones, oldest first."""
        usable = []
        damaged = []
        for name in self.names():
            if exists(self.path / name / RECORD) and self._has_mark(name, OWNER):
                if (record := self._read(name)) is not None and record.files.items() <= self.sizes(name).items():
                    usable.append(record)
                else:
                    damaged.append(name)
        return usable, damaged

    def create(self, name: str) -> None:
        """Create the folder of a save, after making room by deleting earlier ones that were never completed."""
        for other in self.names():
            if age_of(other) > age_of(name) and self._has_mark(other, OWNER):
                raise OSError(f"another job has started to save in {self.path}: give each job its own folder")
            if not exists(self.path / other / RECORD) or self._has_mark(other, DELETING):
                self.delete(other)
        (self.path / name).mkdir()
        write_atomically(self.path / name / OWNER, name.encode())
        flush_folder(self.path)

    def sizes(self, name: str) -> dict[str, int]:
        """Return the sizes of a save's files by their relative paths."""
        root = self.path / name
        return {str(one.relative_to(root)): one.stat().st_size for one in root.rglob("*") if one.is_file()}

    def sync(self, name: str) -> dict[str, int]:
        """Make durable what this host has written to a save, and return :meth:`sizes`."""
        for path in (self.path / name, *(self.path / name).rglob("*")):
            if path.is_dir():
                flush_folder(path)
            else:
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        return self.sizes(name)

    def commit(self, record: Record) -> None:
        """Complete a save, and delete those of its stage that are older than the previous one."""
        if not self._has_mark(record.name, OWNER):
            raise OSError(f"{self.path / record.name} was deleted while it was written")
        write_atomically(self.path / record.name / RECORD, codec.encode(record))
        with contextlib.suppress(OSError):  # the next save tries again
            older = [one for one in self.records()[0] if age_of(one.name) <= age_of(record.name)]
            own = [one for one in older if (one.command, one.stage) == (record.command, record.stage)]
            for one in own[:-KEPT]:
                self.delete(one.name)

    def delete(self, name: str) -> None:
        """Delete a save as far as possible. Of a complete one, only the files that its record lists are deleted."""
        root = self.path / name
        with contextlib.suppress(OSError):
            if self._has_mark(name, OWNER):
                (root / OWNER).rename(root / DELETING)
            if self._has_mark(name, DELETING) and not exists(root / RECORD):
                shutil.rmtree(root)
            elif self._has_mark(name, DELETING) and (record := self._read(name)) is not None:
                for file in (*(record.files.keys() & self.sizes(name).keys()), NEXT, DELETING, RECORD):
                    (root / file).unlink(missing_ok=True)
                for folder, _, _ in os.walk(root, topdown=False):
                    os.rmdir(folder)

    def _has_mark(self, name: str, mark: str) -> bool:
        try:
            return (self.path / name / mark).read_bytes() == name.encode()
        except FileNotFoundError, NotADirectoryError:
            return False

    def _read(self, name: str) -> Record | None:
        try:
            return codec.decode(Record, (self.path / name / RECORD).read_bytes())
        except MalformedMessage:
            return None
