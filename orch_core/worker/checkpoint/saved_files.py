"""``run.save``: atomic, and written once even if workers are killed meanwhile.

All members call it, and the first one to get the lock writes. It then notes which save of which step that was, so the
others skip it. If the writer is killed, the kernel releases its lock, and the next member writes over its unfinished
file: the temporary file has the same name for every writer, so none stays behind.

The lock is one host's. Members on several hosts that share a file system write the same contents once per host, each
host to a temporary file of its own.
"""

import fcntl
import hashlib
import json
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_core.local.atomic import write_atomically


class FileSaver:
    """One per worker. `folder`: the job's, for locks; None for a job of one."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._calls: dict[str, tuple[int, int]] = {}  # per target: step, and how often in it

    def save(self, path: object, obj: Any, step: int) -> None:
        if not isinstance(path, (str, os.PathLike)):  # torch.save's order, most likely
            name = os.fspath(obj) if isinstance(obj, (str, os.PathLike)) else "model.pt"
            raise ConfigurationError(
                f"run.save() takes the path first, and was given {type(path).__name__}: write run.save({name!r}, obj)"
            )
        target = Path(os.path.abspath(path))
        if not target.parent.is_dir():
            raise ConfigurationError(f"run.save({str(path)!r}): there is no folder {target.parent}; make it first")
        last, ordinal = self._calls.get(str(target), (step, -1))
        call = (step, ordinal + 1 if last == step else 0)
        self._calls[str(target)] = call
        if self._folder is None:
            _write(target, obj)
            return
        with _locked(self._folder / "saves", target) as record:
            newest, mark = _last(record)
            if newest < call:
                if not mark:
                    mark = secrets.token_hex(4)
                    _note(record, newest, mark)
                _write(target, obj, f"{mark}.")
                _note(record, call, mark)


@contextmanager
def _locked(folder: Path, target: Path) -> Iterator[int]:
    folder.mkdir(exist_ok=True)
    name = hashlib.sha256(os.fsencode(target)).hexdigest()[:32]
    record = os.open(folder / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(record, fcntl.LOCK_EX)
        yield record
    finally:
        os.close(record)


def _last(record: int) -> tuple[tuple[int, int], str]:
    """Step and ordinal of the newest save, and the mark of this host's temporary files. A record that was cut off by a
    kill counts as none."""
    try:
        step, ordinal, *mark = json.loads(os.pread(record, 100, 0))
        return (int(step), int(ordinal)), "".join(mark)
    except (ValueError, TypeError):
        return (-2, 0), ""


def _note(record: int, call: tuple[int, int], mark: str) -> None:
    os.pwrite(record, json.dumps([*call, mark]).encode().ljust(64), 0)


def _write(target: Path, obj: Any, mark: str = "") -> None:
    temporary = target.with_name(f".{target.name}.{mark}orch-tmp")
    try:
        write_atomically(target, lambda file: torch.save(obj, file), temporary=temporary)
    except (OSError, RuntimeError) as error:  # torch wraps what the file has raised, and names no file
        raise ConfigurationError(f"run.save({str(target)!r}) could not write the file: {_why(error)}") from error


def _why(error: BaseException) -> str:
    while error.__context__ is not None and not isinstance(error, OSError):
        error = error.__context__
    return (error.strerror if isinstance(error, OSError) else None) or str(error)
