"""Marker files for checkpoints that ``ModelCheckpoint(save_last=True)`` has written only because the job was stopped.

Such a file is newer than orch's checkpoint, so the resumed callback would take it for another run's, leave it as it is,
and write ``last-v1.ckpt``. A hidden file beside it lets the same job replace it, unless something else has done so.
"""

from contextlib import suppress
from pathlib import Path

from orch_runtime.api.training import adapter_session, unobserved


@unobserved()
def mark(path: str) -> None:
    try:
        _marker(path).write_text(_identity(path))
    except OSError:  # also for a URL
        adapter_session().warn(f"{path} stays as the stop has left it: the resumed job adds a version to that name")


def is_marked(path: str) -> bool:
    with suppress(OSError):
        return _marker(path).read_text() == _identity(path)
    return False


def unmark(path: str) -> None:
    with suppress(OSError):
        _marker(path).unlink()


def _marker(path: str) -> Path:
    return Path(path).with_name(f".orch-stopped-{Path(path).stem}")


def _identity(path: str) -> str:
    status = Path(path).stat()
    return f"{adapter_session().decisions.began_at} {status.st_size} {status.st_mtime_ns}"
