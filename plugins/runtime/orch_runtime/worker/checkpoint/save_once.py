"""The implementation of ``run.save``, which writes a file atomically and once, even if workers are killed meanwhile.

All members call it, and the first to get a file lock writes. That member then records the step and which call within
the step this was, so that the other members skip the same call.

If the writer is killed, the kernel releases its lock, and the next member starts again. All writers on a host use the
same temporary file name, so no unfinished file is left behind. After a rollback, repeated calls write their files
again, because the earlier files may contain corrupted state.

Each host has its own lock and its own temporary file. So on a shared file system, the same contents are written once
per host. If the lock cannot be created because the disk is full, every member writes, each through its own temporary
file.

Only the worker that writes collects the data. It gathers tensors that are split among its processes on local rank 0,
and fetches any optimizer state that other workers hold.
"""

import fcntl
import os
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import is_full, write_atomically
from orch_runtime.local import local_ranks, saved_files
from orch_runtime.local.saved_files import Call
from orch_runtime.worker.checkpoint import whole_tensors
from orch_runtime.worker.state.deferred_state import fetched_within


class FileSaver:
    """The component that writes files for ``run.save``, so that only one member per host writes each file.

    `folder` is the job's folder, which holds the lock files, or None for a worker that runs alone. `generation` counts
    how often the whole job had restarted from a checkpoint when this worker started.
    """

    def __init__(self, folder: Path | None, generation: int = 0) -> None:
        self._folder = folder
        self._generation = generation
        self._calls: dict[str, tuple[int, int]] = {}  # per target: the step of the last call, and its ordinal there

    def save(self, path: object, obj: Any, step: int) -> None:
        """Write `obj` to `path` with `torch.save`, unless a member on this host has written this or a newer version.

        `obj` may include optimizer state that must be fetched from other workers. If they have already moved on to a
        later step, this raises StateGone, and another member has to write the file.
        """
        if not isinstance(path, (str, os.PathLike)):  # probably the argument order of torch.save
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
        ranks = local_ranks.current()
        generation = self._generation if step >= 0 else 0  # a call before training has nothing to correct
        if sharded := whole_tensors.sharded_in(obj):
            whole_tensors.meet(ranks, str(target), sharded)
        with nullcontext() if sharded and ranks.rank else self._turn(target, (generation, *call)) as mark:
            if sharded:
                obj = whole_tensors.gathered(ranks, obj, sharded, is_wanted=mark is not None)
            if mark is not None:
                with fetched_within(obj):
                    _write(target, obj, mark)

    @contextmanager
    def _turn(self, target: Path, call: Call) -> Iterator[str | None]:
        """Hold the lock for the file `target`, and yield a string to put into the name of its temporary file.

        Yields None if another member has already written the file for this ``run.save`` call or a later one.
        """
        if self._folder is None:
            yield ""
            return
        with ExitStack() as stack:
            try:
                record = stack.enter_context(_locked(saved_files.record_of(self._folder, target)))
            except OSError as error:
                if not is_full(error):
                    raise
                yield f"{secrets.token_hex(4)}."
                return
            newest, mark = saved_files.last(record)
            if newest >= call:
                yield None
                return
            if not mark:
                mark = secrets.token_hex(4)
                saved_files.note(record, newest, mark)
            yield f"{mark}."
            saved_files.note(record, call, mark)


@contextmanager
def _locked(path: Path) -> Iterator[int]:
    record = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(record, fcntl.LOCK_EX)
        yield record
    finally:
        with suppress(OSError):  # a network file system reports failed writes here
            os.close(record)


def _write(target: Path, obj: Any, mark: str = "") -> None:
    # Like `torch.save`, write through a symbolic link. Only a link to a read-only file is replaced, as in `orch check`.
    is_read_only = target.exists() and not os.access(target, os.W_OK)
    real = target if is_read_only else Path(os.path.realpath(target))
    temporary = real.with_name(f".{real.name}.{mark}orch-tmp")
    try:
        write_atomically(real, lambda file: torch.save(obj, file, whole_tensors.pickle_module()), temporary=temporary)
    except (OSError, RuntimeError) as error:  # torch wraps the file's error, and omits the file name
        raise ConfigurationError(f"run.save({str(target)!r}) could not write the file: {_why(error)}") from error


def _why(error: BaseException) -> str:
    while error.__context__ is not None and not isinstance(error, OSError):
        error = error.__context__
    return (error.strerror if isinstance(error, OSError) else None) or str(error)
