"""The choice of what to copy from a folder that may hold a whole data set: its upper levels, and its small files."""

import os
import stat
from collections import deque
from collections.abc import Collection, Iterator
from enum import Enum, auto
from itertools import islice
from pathlib import Path

MOST_ENTRIES = 5000  # of a copy, and of a subfolder that an overlay's copy enters
FOLDER_SHARE = 0.2  # of a copy's entries, for one folder, so that a data set leaves room for the folders beside it
LARGEST_FILE_BYTES = 1 << 20
MOST_BYTES = 256 << 20


class Part(Enum):
    """The way in which a partial copy of a folder represents one of the folder's entries."""

    FOLDER = auto()  # a new folder, whose entries follow
    COPY = auto()  # a copy of the file
    ORIGINAL = auto()  # a reference to the entry itself


def select(
    top: Path, most_entries: int, left_out: Collection[Path], *, enters_large: bool = False
) -> Iterator[tuple[Path, Part]]:
    """Yield the entries below `top` breadth first, each with its part in a copy of about `most_entries` entries.

    A folder is either listed completely or not entered. The folders in `left_out` are never entered. Nor is a
    subfolder with more than MOST_ENTRIES entries, unless `enters_large` is true.
    """
    most_in_folder = None if enters_large else MOST_ENTRIES
    entries_left = most_entries
    bytes_left = MOST_BYTES
    waiting = deque([top])
    while waiting:
        folder = waiting.popleft()
        if folder == top:
            entries = _entries(top, None) or []
        elif entries_left > 0 and folder not in left_out and (listed := _entries(folder, most_in_folder)) is not None:
            entries = listed
            yield folder, Part.FOLDER
        else:
            yield folder, Part.ORIGINAL
            continue
        share = min(len(entries), int(FOLDER_SHARE * most_entries))
        entries_left -= share
        for number, entry in enumerate(entries):
            path = Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                waiting.append(path)
            elif number < share and (size := _size_of_small_file(path)) is not None and size <= bytes_left:
                bytes_left -= size
                yield path, Part.COPY
            else:
                yield path, Part.ORIGINAL


def can_list(folder: Path) -> bool:
    """Return whether `folder` is readable, and has few enough entries for a partial copy."""
    return _entries(folder, MOST_ENTRIES) is not None


def _entries(folder: Path, most: int | None) -> list[os.DirEntry[str]] | None:
    """Return the entries of `folder`, or None if it cannot be read or has more than `most`."""
    try:
        with os.scandir(folder) as listing:
            entries = [*islice(listing, None if most is None else most + 1)]
    except OSError:
        return None
    return entries if most is None or len(entries) <= most else None


def _size_of_small_file(path: Path) -> int | None:
    """Return the size of the file at `path`, following links, or None if it is large, special or unreadable."""
    try:
        status = path.stat()
    except OSError:
        return None
    is_small = stat.S_ISREG(status.st_mode) and status.st_size <= LARGEST_FILE_BYTES
    return status.st_size if is_small and os.access(path, os.R_OK) else None
