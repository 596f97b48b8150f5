"""Reader of the step logs that workers of `script/train.py` write: when each step ended and its phase times."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Entry:
    """One worker's record of one step."""

    step: int
    at: float  # time.monotonic()
    loss: float
    compute_s: float
    exchange_s: float  # waiting for the others included
    update_s: float
    compute_cpu_s: float  # CPU time within `compute_s`; lower when other programs compete for the core
    cpu_s: float  # CPU time of the whole step


def read(folder: Path) -> dict[str, list[Entry]]:
    """Return the entries of all step logs in `folder`, by worker id."""
    return {path.name: list(_entries(path)) for path in sorted(folder.iterdir())}


def _entries(path: Path) -> Iterator[Entry]:
    for line in path.read_text().splitlines():
        try:
            yield Entry(*json.loads(line))
        except ValueError, TypeError:
            pass  # a partial line from a killed worker


def progress(folder: Path) -> list[Entry]:
    """Return the job's steps in order, each as recorded by the first worker that applied the step."""
    first: dict[int, Entry] = {}
    for entries in read(folder).values():
        for entry in entries:
            if entry.step not in first or entry.at < first[entry.step].at:
                first[entry.step] = entry
    return [first[step] for step in sorted(first)]


def longest_pause(steps: Sequence[Entry], since: float = 0.0, until: float = float("inf")) -> float:
    """Return the longest gap in seconds between consecutive steps, among the gaps that overlap [since, until]."""
    return max((b.at - a.at for a, b in pairwise(steps) if b.at >= since and a.at <= until), default=0.0)


def speed(steps: Sequence[Entry], since: float, until: float) -> float:
    """Return the steps per second between `since` and `until`."""
    return sum(since < step.at <= until for step in steps) / (until - since)


def speeds(steps: Sequence[Entry], window_s: float) -> list[tuple[float, float]]:
    """Return (midpoint, steps per second) for each complete time window, including windows without steps."""
    if not steps:
        return []
    counts = [0] * (int((steps[-1].at - steps[0].at) / window_s) + 1)
    for step in steps:
        counts[int((step.at - steps[0].at) / window_s)] += 1
    whole = counts[:-1]  # the last window was cut short
    return [(steps[0].at + (number + 0.5) * window_s, count / window_s) for number, count in enumerate(whole)]
