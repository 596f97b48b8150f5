"""A ring buffer through which a worker passes tracing spans and metric values to its agent.

A user can attach a dashboard at any time, but the worker should not load the OpenTelemetry SDK while it trains. The
import would compete with the script for the GIL, and could change the state of its random generators. So the worker
always writes its telemetry to this buffer, and the agent exports it. The buffer lies in shared memory, directly after
the step timings of `step_journal`.

Each entry has a sequence number, which determines its position, and a checksum, which reveals an incomplete write. So
neither the worker's threads nor the agent need a lock.
"""

import itertools
import json
import mmap
import zlib
from struct import Struct
from typing import NamedTuple

from opentelemetry.logs import LogRecord
from opentelemetry.util.types import Attributes

from orch_core import telemetry
from orch_core.tapped_meter import MetricSpec
from orch_core.telemetry import PastSpan
from orch_runtime.local import step_journal
from orch_runtime.local.shared_memory import attach

SLOTS = 256  # a recovery or a checkpoint takes about six
SLOT_BYTES = 1024  # a larger record is dropped
#: The size of the memory that holds a worker's step journal and this ring.
SHARED_BYTES = step_journal.SIZE + SLOTS * SLOT_BYTES

_HEADER = Struct("qII")  # the sequence number, and the length and checksum of the JSON that follows


class MetricValue(NamedTuple):
    """A value that a worker has recorded for the metric `name`."""

    name: str
    value: float
    attributes: Attributes


def share_with_agent(path: str) -> None:
    """Copy this process's spans and metric values into the agent's shared memory at `path`. Raises OSError."""
    telemetry.add_tap(RingWriter(attach(path, SHARED_BYTES)))


class RingWriter(telemetry.Tap):
    """The writer of a worker's spans and metric values into the ring buffer that its agent reads. Thread-safe."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._numbers = itertools.count(1)

    def on_value(self, metric: MetricSpec, value: float, attributes: Attributes) -> None:
        self._write("value", MetricValue(metric.name, value, dict(attributes or {})))

    def on_span(self, span: PastSpan) -> None:
        self._write("span", span)

    def on_event(self, record: LogRecord) -> None:
        """Do nothing. Telemetry about job events comes only from agents, so a worker has none to pass on."""

    def on_hurry(self) -> None:
        """Ignore a request to flush telemetry, because the agent reads the ring buffer before every export anyway."""

    def _write(self, kind: str, record: MetricValue | PastSpan) -> None:
        body = json.dumps([kind, record], default=str).encode()
        if _HEADER.size + len(body) > SLOT_BYTES:
            return
        number = next(self._numbers)
        data = _HEADER.pack(number, len(body), zlib.crc32(body, number)) + body
        start = _offset(number)
        self._memory[start : start + len(data)] = data


class RingReader:
    """A reader of the trace spans and metric values that a worker writes to a ring buffer in shared memory.

    Several readers can read the same buffer independently. A reader that falls too far behind misses the entries that
    the worker has overwritten.
    """

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._next = 1

    def take(self) -> list[MetricValue | PastSpan]:
        """Return the records that were written since the last call, oldest first."""
        records: list[MetricValue | PastSpan] = []
        while len(records) < SLOTS:
            start = _offset(self._next)
            slot = self._memory[start : start + SLOT_BYTES]
            number, length, checksum = _HEADER.unpack_from(slot)
            body = slot[_HEADER.size : _HEADER.size + length]
            if number < self._next or zlib.crc32(body, number) != checksum:
                break
            if number > self._next:  # the writer has overtaken this reader
                self._next = number - SLOTS + 1
                continue
            kind, fields = json.loads(body)
            records.append(PastSpan(*fields) if kind == "span" else MetricValue(*fields))
            self._next += 1
        return records


def _offset(number: int) -> int:
    return step_journal.SIZE + number % SLOTS * SLOT_BYTES
