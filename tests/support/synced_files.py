"""A record of what a test has synced to the disk, and so would survive a power failure."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest


def record_syncs(monkeypatch: pytest.MonkeyPatch) -> Callable[[Path], int | None]:
    """Return a function that gives the size at which a path was last synced from now on, or None if it was not."""
    sizes: dict[int, int] = {}

    def fsync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        sizes[status.st_ino] = status.st_size

    monkeypatch.setattr(os, "fsync", fsync)
    return lambda path: sizes.get(path.stat().st_ino)
