"""What the workers of `script/train.py` have written down: when each step was applied, and where its time went."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Entry:
    """One worker's step."""

    step: int
    at: float  # time.monotonic()
    loss: float
    compute_s: float
    exchange_s: float  # waiting for the others included
    update_s: float
    compute_cpu_s: float  # the processor's time in `compute_s`: less where other programs want it, too
    cpu_s: float  # in the whole step


def read(folder: Path) -> dict[str, list[Entry]]:
    """By worker."""
    return {path.name: list(_entries(path)) for path in sorted(folder.iterdir())}


def _entries(path: Path) -> Iterator[Entry]:
    for line in path.read_text().splitlines():
        try:
            yield Entry(*json.loads(line))
        except (ValueError, TypeError):
            pass  # its writer was killed


def progress(folder: Path) -> list[Entry]:
    """The job's steps in order, each as the worker has it that applied it first."""
    first: dict[int, Entry] = {}
    for entries in read(folder).values():
        for entry in entries:
            if entry.step not in first or entry.at < first[entry.step].at:
                first[entry.step] = entry
    return [first[step] for step in sorted(first)]


def longest_pause(steps: Sequence[Entry], since: float = 0.0, until: float = float("inf")) -> float:
    """Seconds between two neighbouring steps, of those pauses that overlap [since, until]."""
    return max((b.at - a.at for a, b in pairwise(steps) if b.at >= since and a.at <= until), default=0.0)


def speed(steps: Sequence[Entry], since: float, until: float) -> float:
    """Steps per second."""
    return sum(since < step.at <= until for step in steps) / (until - since)


def speeds(steps: Sequence[Entry], window_s: float) -> list[tuple[float, float]]:
    """The middle of each window, and its steps per second; also of windows without any."""
    if not steps:
        return []
    counts = [0] * (int((steps[-1].at - steps[0].at) / window_s) + 1)
    for step in steps:
        counts[int((step.at - steps[0].at) / window_s)] += 1
    whole = counts[:-1]  # the last window was cut short
    return [(steps[0].at + (number + 0.5) * window_s, count / window_s) for number, count in enumerate(whole)]
