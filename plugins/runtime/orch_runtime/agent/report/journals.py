"""Export of per-step metrics and spans from the shared-memory journals of this host's workers.

An exporter thread inside a worker would compete with the training script for the GIL. Workers therefore only write
timestamps to memory that they share with the agent, and the agent turns them into metrics and spans. The memory
outlives the worker, so the step in which a worker was killed is shown up to its death.

Exported data carries the worker's own OpenTelemetry resource, not an attribute that names the worker, because backends
distinguish senders by resource.
"""

import logging
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass

from opentelemetry import context, trace

from orch_core import telemetry, telemetry_sampling
from orch_core.contracts.ids import WorkerId
from orch_core.telemetry import PastSpan, Sender, WorkerInstruments
from orch_runtime.agent.report.step_spans import Piece, alone, clock_offset_ns, cut, lasted, spans_of, traced
from orch_runtime.local.shared_memory import SharedMemory
from orch_runtime.local.step_journal import SIZE, Reader, StepRecord

PHASE = "orch.phase"
SLOW = 1.25  # a worker whose passes take this many times the median of its host is traced even if it is not sampled

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Journal:
    shared: SharedMemory
    reader: Reader
    sender: Sender | None = None  # None until the worker's process has started
    instruments: WorkerInstruments | None = None
    died: int | None = None  # time.perf_counter_ns()


class Journals:
    """The step journals of this host's workers.

    The exporter's thread calls `drain` (see `telemetry.add_source`). The agent's loop calls the other methods, and
    never reads a journal.
    """

    def __init__(self, job: str, started_at: float) -> None:
        self._job, self._started_at = job, started_at
        self._journals: dict[WorkerId, _Journal] = {}

    def open(self, worker: WorkerId) -> str | None:
        """Create a journal for a new worker and return its path, or None if there is no exporter or shared memory."""
        if not telemetry.has_exporter():
            return None
        try:
            shared = SharedMemory("orch-journal", SIZE)
        except OSError as error:
            logger.warning("event=no-journal why=%r", str(error))  # its steps will be missing from telemetry
            return None
        self._journals[worker] = _Journal(shared, Reader(shared.memory))
        return shared.path

    def began(self, worker: WorkerId, pid: int, other_pids: tuple[int, ...] = ()) -> None:
        if (journal := self._journals.get(worker)) is not None:
            journal.sender = Sender(worker, pid, other_pids)

    def ended(self, worker: WorkerId) -> None:
        """Record that a worker has just exited or failed to start. Idempotent."""
        if (journal := self._journals.get(worker)) is not None and journal.died is None:
            journal.died = time.perf_counter_ns()

    def close(self) -> None:
        """Mark all journals as ended, because the remaining workers are being killed."""
        for worker in list(self._journals):  # the exporter's thread may remove entries meanwhile
            self.ended(worker)

    # ---------------------------------------------------------------- for an exporter's thread

    def drain(self) -> list[PastSpan]:
        """Record metrics for the steps journaled since the last call, return their spans, and free ended journals."""
        records: list[tuple[_Journal, Sender, list[StepRecord]]] = []
        over: list[_Journal] = []
        for worker, journal in list(self._journals.items()):
            died = journal.died  # read once, because the agent's loop may set it
            if journal.sender is not None:
                records.append((journal, journal.sender, self._take(journal, died)))
            if died is not None:
                del self._journals[worker]
                over.append(journal)
        try:
            return self._export(records)
        finally:
            for journal in over:
                journal.shared.close()
                if journal.sender is not None:
                    telemetry.speakers().forget(journal.sender)

    def _take(self, journal: _Journal, died: int | None) -> list[StepRecord]:
        lost = journal.reader.lost
        steps = journal.reader.take() if died is None else journal.reader.take_rest(died)
        telemetry.count_dropped_steps(journal.reader.lost - lost)
        return steps

    def _export(self, records: Sequence[tuple[_Journal, Sender, list[StepRecord]]]) -> list[PastSpan]:
        """Record metrics for all completed steps, and return spans for the sampled ones.

        The same step numbers are sampled for every worker. In a large job, a worker that is not sampled has spans only
        for the step in which it died, and while it is slow.
        """
        for journal, _, _ in records:
            telemetry_sampling.record_job_size(journal.reader.view[1])
        slow = _slow_worker(records)
        numbers = traced([one for _, _, steps in records for one in steps], len(records))
        offset_ns = clock_offset_ns()
        spans: list[PastSpan] = []
        for journal, sender, steps in records:
            if journal.instruments is None:
                journal.instruments = WorkerInstruments(telemetry.speakers().meter_for(sender))
            whole: list[tuple[StepRecord, list[Piece]]] = []
            logging = alone(steps)
            is_sampled = telemetry_sampling.is_sampled(sender.worker)
            for one in steps:
                pieces = cut(one)
                is_traced = one.step in numbers and (is_sampled or one.cut_off or sender == slow)
                if is_traced or one.step in logging:
                    spans += spans_of(one, pieces if is_traced else (), self._trace_of(one), offset_ns, sender)
                if not one.cut_off:
                    whole.append((one, pieces))
            if whole:
                _count_own([one for one, _ in whole], journal.instruments)
            if is_sampled:
                self._count(whole, numbers, journal.instruments)
            _record_view(journal.reader.view, journal.instruments, is_sampled=is_sampled)
        return spans

    def _count(
        self, records: Sequence[tuple[StepRecord, Sequence[Piece]]], numbers: set[int], instruments: WorkerInstruments
    ) -> None:
        """Record one worker's step metrics. The slowest traced step becomes an exemplar that links to its trace."""
        if not records:
            return
        slowest = max((one for one, _ in records if one.step in numbers), key=lasted, default=None)
        spent: dict[str, int] = {}
        for one, pieces in records:
            synced = 0
            for phase, begin, end in pieces:
                spent[phase] = spent.get(phase, 0) + end - begin
                if phase in (telemetry.SYNC, telemetry.WAIT):
                    synced += end - begin
            carrier = _carrier(self._trace_of(one)) if one is slowest else None
            instruments.step_duration.record(lasted(one) / 1e9, context=carrier)
            instruments.sync_duration.record(synced / 1e9, context=carrier)
        for phase, passed in spent.items():
            instruments.phase_time.add(passed / 1e9, {PHASE: phase})
        newest = records[-1][0]
        instruments.step_number.set(newest.step + 1)
        if newest.loss is not None:
            instruments.train_loss.set(newest.loss)

    def _trace_of(self, records: StepRecord) -> telemetry.Trace:
        return telemetry.trace_of(telemetry.STEP, self._job, self._started_at, records.step)


def _carrier(its: telemetry.Trace) -> context.Context:
    at = trace.SpanContext(its.id, its.root, is_remote=False, trace_flags=trace.TraceFlags(1))
    return trace.set_span_in_context(trace.NonRecordingSpan(at), context.Context())


def _slow_worker(records: Sequence[tuple[_Journal, Sender, list[StepRecord]]]) -> Sender | None:
    """Return the worker with the longest passes if they are much longer than usual on this host, or else None."""
    passes = {sender: steps[-1].pass_s for _, sender, steps in records if steps and steps[-1].pass_s}
    slowest = max(passes, key=passes.__getitem__, default=None)
    return slowest if slowest and passes[slowest] > SLOW * statistics.median_low(passes.values()) else None


def _count_own(records: Sequence[StepRecord], instruments: WorkerInstruments) -> None:
    """Update the metrics that differ between workers, once per export instead of once per step."""
    newest = records[-1]
    instruments.train_samples.add(sum(one.samples for one in records))
    instruments.sync_bytes.add(sum(one.bytes_sent for one in records))
    if newest.pass_s:
        instruments.pass_duration.set(newest.pass_s)


def _record_view(view: tuple[int, int], instruments: WorkerInstruments, *, is_sampled: bool) -> None:
    """Set the gauges for a worker's view number and size. This runs at every export, even if no step has finished."""
    number, members = view
    if number:
        instruments.view.number.set(number)
    if number and is_sampled:
        instruments.view.members.set(members)
