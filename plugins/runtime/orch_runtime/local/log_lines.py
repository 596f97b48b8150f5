"""Reading a log's lines in order to find those that it has twice, although they carry the time of day."""

import re
from collections import Counter
from contextlib import suppress

LARGEST_BYTES = 16 << 20  # of the part of a log that is compared
CLOCK = re.compile(rb"(\d{4}-\d\d-\d\d[ T])?\d\d:\d\d:\d\d([.,]\d+)?")
DIGITS = re.compile(rb"[-+]?\d[\d.e+-]*")


def read(path: str, start: int = 0, stop: int | None = None) -> list[bytes]:
    """Return the last lines of a text file between two offsets. A binary or missing file has none."""
    with suppress(OSError), open(path, "rb") as file:
        stop = file.seek(0, 2) if stop is None else stop
        start = file.seek(max(start, stop - LARGEST_BYTES))
        if b"\0" not in (content := file.read(max(0, stop - start))):
            return content.splitlines(keepends=True)
    return []


def without_clock(line: bytes) -> bytes:
    return CLOCK.sub(b"", line)


def rows(lines: list[bytes]) -> Counter[bytes]:
    """Count the `lines` that have a number besides the time. Others, such as separators, may rightly recur."""
    return Counter(filter(DIGITS.search, map(without_clock, lines)))
