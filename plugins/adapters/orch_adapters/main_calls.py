"""Barriers before training, at which workers wait while the main worker writes shared files, such as a cache.

The main worker acts as rank 0. These barriers are one-sided: the others wait for the main worker, but it never waits.
That is enough because every worker runs the whole script as a single process would.

The workers have no links yet. So the main worker creates a file in the job's folder for each barrier that it passes,
and the others wait for that file. A worker may never see the file, because it takes another path through the script or
has another file system. It then waits until the leader reports that the main worker is ready to train.
"""

import base64
import contextlib
import hashlib
import math
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import cast

import torch

from orch_core.filesystem import is_full, write_atomically
from orch_runtime.api.script_source import script_frames
from orch_runtime.api.training import (
    adapter_session,
    bytes_of,
    calling_frames,
    decode,
    encode,
    named_variables,
    with_secrets,
    without_secrets,
)
from orch_runtime.api.variables import can_send

POLL_S = 0.02
DECIDED_BYTES = 2048  # the most of a broadcast that the coordinators pass on
NOT_DELIVERED = (
    "the broadcast in {place} is too large to reach a host that lacks the job's folder, and this worker has another "
    "value: put that folder on a shared file system"
)

_visits: Counter[str] = Counter()


@contextlib.contextmanager
def main_first() -> Iterator[None]:
    """Let the main worker (rank 0) finish the `with` block before the other workers enter it.

    Once training has begun, every worker enters the block at once.
    """
    marker = _await_marker()
    yield
    if marker is not None and adapter_session().is_main:
        _mark(marker, b"")


def wait_for_main() -> None:
    """Wait until the main worker (rank 0) has reached this call. Once training has begun, return at once."""
    with main_first():
        pass


def from_main[T](value: T) -> T:
    """Broadcast `value` from the main worker (rank 0), and return the broadcast value.

    A replacement of the main worker also receives the original value. The caller gets its own `value` back if training
    has already begun, or if the main worker's value cannot be serialized.
    """
    session = adapter_session()
    if (marker := _await_marker()) is None:
        return value
    own = without_secrets(bytes(bytes_of(encode({"value": value})))) if can_send(value, math.inf) else b""
    stored = marker.read_bytes() if marker.exists() else _through_leader(marker.name, own)
    if session.is_main:
        _mark(marker, stored)
    if stored in (own, b""):
        return value
    return cast(T, decode(torch.frombuffer(bytearray(with_secrets(stored)), dtype=torch.uint8))["value"])


def _through_leader(name: str, own: bytes) -> bytes:
    """Return the main worker's bytes without a shared folder. Of many bytes only the checksums are compared."""
    session = adapter_session()
    if session.is_forked:  # it cannot reach the leader
        return own
    offer = base64.b64encode(own).decode() if len(own) <= DECIDED_BYTES else zlib.crc32(own)
    chosen = session.decisions.follow_main(f"broadcast {name}", offer if session.is_main else None)
    if isinstance(chosen, str):
        return base64.b64decode(chosen)
    if chosen not in (offer, None):
        caller = script_frames(sys._getframe())[0]
        session.refuse(NOT_DELIVERED.format(place=f"{caller.f_code.co_filename}:{caller.f_lineno}"))
    return own


def _mark(marker: Path, content: bytes) -> None:
    """Write the file `marker`, which tells the waiting workers that the main worker (rank 0) has passed a barrier.

    The barrier is one that the script calls before training. If the disk is full, no error is raised. The other workers
    then wait longer, until the leader reports that the main worker is ready to train.
    """
    adapter_session().outputs.note_barrier()
    try:
        marker.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(marker, content)
        _since_restart(marker).touch()
    except OSError as error:
        if not is_full(error):
            raise


def _since_restart(marker: Path) -> Path:
    """Return the file that says that the main worker has passed a barrier since all workers have last started.

    When a job returns to a checkpoint, the main worker may rebuild the files for which the others have waited before.
    """
    return marker.with_name(f"{marker.name}-{adapter_session().restarts}")


def _await_marker() -> Path | None:
    """Wait until the main worker (rank 0) has passed the barrier that the script is calling before training.

    The main worker signals this by creating a file, whose path is returned. The main worker itself does not wait. Once
    training has begun, nobody waits and the result is None.
    """
    session = adapter_session()
    if not session.is_in_setup or session.folder is None:
        return None
    marker = session.folder / "main-first" / f"{session.started_at}-{_place(sys._getframe())}"
    if session.is_main:
        return marker
    session.outputs.note_barrier()
    session.report_activity("waiting for the main worker")
    while session.main_prepares and not _since_restart(marker).exists():
        time.sleep(POLL_S)
    session.report_activity("building the model")
    return marker


def _place(frame: FrameType) -> str:
    """Return a name for the barrier that the script is calling, which is the same on all workers.

    The name is a hash of the call stack, with each caller's line number and string arguments, such as a data set's
    name. Simply numbering the barriers would not work. For example, a worker that finds a cache may skip both the code
    that writes the cache and the barrier after it.
    """
    outermost = script_frames(frame)[-1:]
    callers = []
    for caller in calling_frames(frame):
        if caller.f_globals is globals():
            continue
        code = caller.f_code
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        texts = [value for value in named_variables(caller, names).values() if isinstance(value, str)]
        callers.append((code.co_qualname, caller.f_lineno, texts))
        if caller in outermost:
            break
    place = hashlib.sha256(repr(callers).encode()).hexdigest()[:16]
    _visits[place] += 1
    return f"{place}-{_visits[place]}"
