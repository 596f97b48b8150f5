"""A record of what a test has synced to the disk, and so would survive a power failure."""

import os


def record_syncs(monkeypatch):
    """Return a function that gives the size at which a path was last synced from now on, or None if it was not."""
    sizes = {}

    def fsync(descriptor):
        status = os.fstat(descriptor)
        sizes[status.st_ino] = status.st_size

    monkeypatch.setattr(os, "fsync", fsync)
    return lambda path: sizes.get(path.stat().st_ino)
