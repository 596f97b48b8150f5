"""Conversion of the workers' step timings into OpenTelemetry metrics and spans.

Each worker records its timings in a block of shared memory, called its journal.

The agent exports the data on behalf of the workers. It labels each worker's data with a separate OpenTelemetry
resource, because telemetry backends tell senders apart by their resource and not by attributes.
"""

import mmap
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field

from opentelemetry import context, metrics, trace

from orch_core import telemetry, telemetry_sampling
from orch_core.tapped_meter import Recorder
from orch_core.telemetry import PastSpan, Sender, Speakers, WorkerInstruments
from orch_runtime.agent.report.step_spans import (
    Piece,
    alone,
    clock_offset_ns,
    lasted,
    slow_steps,
    spans_of,
    split_phases,
    traced,
)
from orch_runtime.host_summary import is_straggler
from orch_runtime.local.step_journal import Reader, StepRecord
from orch_runtime.local.telemetry_ring import RingReader

PHASE = "orch.phase"


@dataclass(slots=True, weakref_slot=True)
class SharedJournal:
    """The shared memory in which one worker records its step timings, for its agent to export as telemetry.

    It also identifies the worker and, once the worker has exited, holds the time of the exit.
    """

    memory: mmap.mmap
    sender: Sender | None = None  # None until the worker's process has started
    died: int | None = None  # time.perf_counter_ns()


@dataclass(slots=True, eq=False)
class _Journal:
    """The state that a telemetry exporter keeps for one worker.

    It tracks how much of the worker's step timings has been read, and holds the OpenTelemetry instruments that receive
    them.
    """

    shared: SharedJournal
    reader: Reader
    ring: RingReader | None = None
    has_backlog: bool = False  # the ring may hold values from before this export began
    slow_backlog: list[StepRecord] = field(default_factory=list)  # the slow steps from that time, until they are traced
    meter: metrics.Meter | None = None
    instruments: WorkerInstruments | None = None
    recorders: dict[str, Recorder] = field(default_factory=dict)  # for the values in the ring


class JournalExport:
    """A converter from the step timings of this host's workers to metrics and spans, for one exporter or dashboard.

    Only one thread may call `drain`. Any thread may call `add`.

    Workers also write their other spans and metric values to ring buffers in shared memory. If `includes_ring` is true,
    these are forwarded too. A dashboard needs that, because the workers do not send anything to it directly.
    """

    def __init__(self, job: str, started_at: float, *, includes_ring: bool) -> None:
        self._job = job
        self._started_at = started_at
        self._includes_ring = includes_ring
        self._journals: list[_Journal] = []
        self._chosen: set[int] = set()  # the steps that the previous export has chosen to trace

    def add(self, shared: SharedJournal, *, has_backlog: bool = False) -> None:
        """Start reading the step timings that a worker records in shared memory.

        Set `has_backlog` if the worker has already been running. Its earlier steps then do not count in the metrics,
        which would show them as a sudden burst of steps. The slow ones are still traced, because a dashboard that
        restarts with a coordinator attaches only after the step that has waited for that coordinator.
        """
        reader = Reader(shared.memory)
        slow_backlog = slow_steps(reader.take()) if has_backlog else []
        ring = RingReader(shared.memory) if self._includes_ring else None
        self._journals.append(_Journal(shared, reader, ring, has_backlog, slow_backlog))

    def drain(self, speakers: Speakers) -> list[PastSpan]:
        """Update the metrics with the steps that workers have run since the last call, and return trace spans.

        The step timings of a worker that has exited are read one last time, and the worker is then forgotten.
        """
        records: list[tuple[_Journal, Sender, list[StepRecord]]] = []
        exited: list[Sender] = []
        for journal in self._journals.copy():
            died = journal.shared.died  # read once, because the agent's loop may set it
            sender = journal.shared.sender
            if died is not None:
                self._journals.remove(journal)
            if sender is None:
                continue
            records.append((journal, sender, self._take(journal, died)))
            if died is not None:
                exited.append(sender)
        try:
            return self._export(records, speakers)
        finally:
            for sender in exited:
                speakers.forget(sender)

    def _take(self, journal: _Journal, died: int | None) -> list[StepRecord]:
        lost = journal.reader.lost
        steps = journal.reader.take() if died is None else journal.reader.take_rest(died)
        telemetry.count_dropped_steps(journal.reader.lost - lost)
        return steps

    def _export(
        self, records: Sequence[tuple[_Journal, Sender, list[StepRecord]]], speakers: Speakers
    ) -> list[PastSpan]:
        """Update the metrics from the workers' step timings in `records`, and return trace spans for some steps.

        The same step numbers are traced for every worker. In a large job, only a sample of the workers is traced. A
        worker outside that sample is traced only while it is slow, and for the step in which it died.
        """
        for journal, _, _ in records:
            telemetry_sampling.record_job_size(journal.reader.view[1])
        slow = _slow_worker(records)
        chosen = traced([record for _, _, steps in records for record in steps], len(records))
        numbers = chosen | self._chosen  # an export may fall between two workers' ends of the same step
        self._chosen = chosen
        offset_ns = clock_offset_ns()
        spans: list[PastSpan] = []
        for journal, sender, steps in records:
            if journal.instruments is None:
                journal.meter = speakers.meter_for(sender)
                journal.instruments = WorkerInstruments(journal.meter)
            spans += _read_ring(journal, sender)
            completed: list[tuple[StepRecord, list[Piece]]] = []
            logged_steps = alone(steps)
            is_sampled = telemetry_sampling.is_sampled(sender.worker)
            for record in journal.slow_backlog if is_sampled else ():
                spans += spans_of(record, split_phases(record), self._trace_of(record), offset_ns, sender)
            journal.slow_backlog.clear()
            for record in steps:
                pieces = split_phases(record)
                is_traced = record.step in numbers and (is_sampled or record.cut_off or sender == slow)
                if is_traced or record.step in logged_steps:
                    spans += spans_of(record, pieces if is_traced else (), self._trace_of(record), offset_ns, sender)
                if not record.cut_off:
                    completed.append((record, pieces))
            if completed:
                _record_worker_metrics([record for record, _ in completed], journal.instruments)
            if is_sampled:
                self._count(completed, numbers, journal.instruments)
            _record_view(journal.reader.view, journal.instruments, is_sampled=is_sampled)
        return spans

    def _count(
        self, records: Sequence[tuple[StepRecord, Sequence[Piece]]], numbers: set[int], instruments: WorkerInstruments
    ) -> None:
        """Record the durations of one worker's completed steps, and of their phases, as metrics.

        `numbers` is the set of steps that have a trace. The slowest of them is attached to the metrics as an
        OpenTelemetry exemplar, so that a user can jump from a chart to that step's trace.
        """
        if not records:
            return
        slowest = max((record for record, _ in records if record.step in numbers), key=lasted, default=None)
        spent: dict[str, int] = {}
        for record, pieces in records:
            synced = 0
            for phase, begin, end in pieces:
                spent[phase] = spent.get(phase, 0) + end - begin
                if phase in (telemetry.SYNC, telemetry.WAIT):
                    synced += end - begin
            carrier = _exemplar_context(self._trace_of(record)) if record is slowest else None
            instruments.step_duration.record(lasted(record) / 1e9, context=carrier)
            instruments.sync_duration.record(synced / 1e9, context=carrier)
        for phase, passed in spent.items():
            instruments.phase_time.add(passed / 1e9, {PHASE: phase})
        newest = records[-1][0]
        instruments.step_number.set(newest.step + 1)

    def _trace_of(self, records: StepRecord) -> telemetry.Trace:
        return telemetry.trace_of(telemetry.STEP, self._job, self._started_at, records.step)


def _read_ring(journal: _Journal, sender: Sender) -> list[PastSpan]:
    """Read the telemetry that a worker has written to shared memory: record its metric values, and return its spans.

    The values have no timestamps, so old ones would look new. If the worker was running before this reader was created,
    the first call therefore records only gauges. Otherwise an old failure could increase a counter and raise an alert.
    """
    if journal.ring is None or journal.meter is None:
        return []
    spans = []
    for record in journal.ring.take():
        if isinstance(record, PastSpan):
            spans.append(record._replace(sender=sender))
            continue
        metric = telemetry.METRICS[record.name]
        if metric.name not in journal.recorders:
            journal.recorders[metric.name] = metric.recorder(journal.meter)
        if metric.kind == "gauge" or not journal.has_backlog:
            journal.recorders[metric.name](record.value, record.attributes, None)
    journal.has_backlog = False
    return spans


def _exemplar_context(its: telemetry.Trace) -> context.Context:
    at = trace.SpanContext(its.id, its.root, is_remote=False, trace_flags=trace.TraceFlags(1))
    return trace.set_span_in_context(trace.NonRecordingSpan(at), context.Context())


def _slow_worker(records: Sequence[tuple[_Journal, Sender, list[StepRecord]]]) -> Sender | None:
    """Return this host's slowest worker if its latest pass makes it a straggler among the host's workers.

    Return None if no worker is that slow.
    """
    passes = {sender: steps[-1].pass_s for _, sender, steps in records if steps and steps[-1].pass_s}
    slowest = max(passes, key=passes.__getitem__, default=None)
    return slowest if slowest and is_straggler(passes[slowest], statistics.median_low(passes.values())) else None


def _record_worker_metrics(records: Sequence[StepRecord], instruments: WorkerInstruments) -> None:
    """Update one worker's metrics for samples processed, bytes sent, loss and pass duration.

    `records` describes the steps that the worker has completed since the last export. Each metric is updated once for
    all of these steps.
    """
    newest = records[-1]
    instruments.train_samples.add(sum(record.samples for record in records))
    instruments.sync_bytes.add(sum(record.bytes_sent for record in records))
    if newest.leads and newest.loss is not None:  # all workers have the same value, so only one reports it
        instruments.train_loss.set(newest.loss)
    if newest.pass_s:
        instruments.pass_duration.set(newest.pass_s)


def _record_view(view: tuple[int, int], instruments: WorkerInstruments, *, is_sampled: bool) -> None:
    """Set the gauges that show the number of a worker's current view and how many members the view has.

    This runs at every export, even if no step has finished.
    """
    number, members = view
    if number:
        instruments.view.number.set(number)
    if number and is_sampled:
        instruments.view.members.set(members)
