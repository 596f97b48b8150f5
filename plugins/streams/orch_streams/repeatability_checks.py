"""Extra reads of a stream, which show whether its samples depend on the worker or on the number of lanes."""

import time
from contextlib import closing
from dataclasses import replace

from orch_runtime.api.training import Lane, Progress
from orch_streams.isolated_stream import Stream
from orch_streams.lane_copies import parts_of
from orch_streams.lane_dependence import has_own_code
from orch_streams.reader import OPENING, Answer, Request
from orch_streams.reader_pool import Readers

COUNT_FOR_S = 3.0  # time limit for counting, during which the job waits
COUNT_AT_ONCE = 16  # samples between two checks of the time limit

DEPENDS_ON_WORKER = (
    "{name} gives other samples on each worker, so some would be lost or repeated: do not split or seed it by the "
    "process's rank (pass rank 0, orch shares the data out itself), give its shuffle a fixed seed, and give every "
    "host the same files in the same order. See docs/reference/streams.md"
)


def read_opening(stream: Stream) -> int:
    """Return the checksum of the first samples of lane 0, from a new reader."""
    with closing(Readers(stream)) as readers:
        return _look(readers, 0, 0, OPENING).opening


def repeats_itself(stream: Stream) -> bool:
    """Return whether two readers on this worker get the same first samples, which a message queue would not give."""
    return read_opening(stream) == read_opening(stream)


def plain_count(stream: Stream) -> int | None:
    """Return the number of samples that a DataLoader reads from `stream`, or None if they cannot be counted."""
    is_own = has_own_code(parts_of(stream.dataset))
    try:  # counting would use up the samples of a stream that does not repeat itself
        return None if is_own and not repeats_itself(stream) else _count(replace(stream, lanes=stream.plain_lanes))
    except Exception:  # noqa: BLE001 - training does not need this read, so it must not end the job
        return None


def _count(stream: Stream) -> int | None:
    """Return the number of samples in all lanes, or None if counting takes too long."""
    deadline = time.monotonic() + COUNT_FOR_S
    total = 0
    for number in range(stream.lanes):
        seen = 0
        ended = False
        with closing(Readers(stream)) as readers:
            while not ended:
                if time.monotonic() > deadline:
                    return None
                report = _look(readers, number, seen, COUNT_AT_ONCE).report
                seen = report.seen
                ended = report.ended
        total += seen
    return total


def _look(readers: Readers, number: int, start: int, count: int) -> Answer:
    progress = Progress(0, 0, (Lane(read=start),) * readers.stream.lanes, ())
    readers.open(progress, [number])
    readers.ask(progress, number, Request(start, start, start, start + count))
    return readers.take(number)
