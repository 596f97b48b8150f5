"""Bookkeeping for the files that a script writes with ``run.save``.

For each saved file, the job's folder stores its path and a small tracking file. The tracking file says which
``run.save`` call wrote the saved file last. Workers also use it as a lock while they save (see
:mod:`orch_runtime.worker.checkpoint.save_once`).
"""

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from orch_core.filesystem import is_full, write_atomically

FOLDER = "saves"
PATH = ".path"  # the suffix of the file that names the saved one

Call = tuple[int, int, int]  # the generation, the step, and the ordinal within the step
NEVER: Call = (0, -2, 0)


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A file that the script has written on one host, with ``run.save`` or by itself."""

    path: str  # absolute
    relative: str  # to the workers' directory, or "" if the file is outside of it
    call: Call
    size: int
    modified_ns: int
    is_copy: bool = False  # another worker than the main one has written it, whose version counts if it has one
    is_log: bool = False  # an earlier host may have its first rows


def record_of(job_folder: Path, target: Path) -> Path:
    """Return the path of the tracking file that says which ``run.save`` call last wrote the file `target`.

    The tracking file is named by a hash, so this also writes the path `target` to a file beside it. Raises OSError.
    """
    record = job_folder / FOLDER / hashlib.sha256(os.fsencode(target)).hexdigest()[:32]
    record.parent.mkdir(exist_ok=True)
    if not (named := record.with_suffix(PATH)).exists():
        write_atomically(named, os.fsencode(target))
    return record


def last(record: int) -> tuple[Call, str]:
    """Read which ``run.save`` call last wrote a file, from the tracking file with the descriptor `record`.

    Returns a pair: the call's identifier, and the string that this host puts into the names of its temporary files. The
    pair is `(NEVER, "")` if the tracking file is empty or incomplete, for example because its writer was killed.
    """
    try:
        step, ordinal, *rest = json.loads(os.pread(record, 100, 0))  # earlier releases wrote fewer values
        return (int(rest[1]) if rest[1:] else 0, int(step), int(ordinal)), "".join(rest[:1])
    except ValueError, TypeError:
        return NEVER, ""


def note(record: int, call: Call, mark: str) -> None:
    """Store which ``run.save`` call last wrote a file, in the tracking file with the descriptor `record`.

    `call` identifies the call. `mark`, which is also stored, is the string that this host puts into the names of its
    temporary files. No error is raised if the disk is full.
    """
    generation, step, ordinal = call
    try:
        os.pwrite(record, json.dumps([step, ordinal, mark, generation]).encode().ljust(64), 0)
    except OSError as error:
        if not is_full(error):
            raise


def found(job_folder: Path, directory: Path) -> Iterator[SavedFile]:
    """Yield a description of each file that the script has written with ``run.save`` and that still exists.

    `directory` is the workers' working directory. Files inside it are also described by their relative path.
    """
    for named in sorted((job_folder / FOLDER).glob(f"*{PATH}")):
        with suppress(FileNotFoundError), named.with_suffix("").open("rb") as record:
            path = Path(os.fsdecode(named.read_bytes()))
            call, _ = last(record.fileno())
            relative = str(path.relative_to(directory)) if path.is_relative_to(directory) else ""
            status = path.stat()
            if call != NEVER:
                yield SavedFile(str(path), relative, call, status.st_size, status.st_mtime_ns)
