"""Exports the steps of this host's workers to telemetry, from their journals.

In a worker the exporter's thread and the script's would share the GIL, so the script would wait for it. So workers only
write time stamps into memory that they share with the agent, and the agent makes metrics and spans of them. That memory
outlives the worker: the step in which it was killed is shown up to its death.

What is exported carries the worker's own resource, not an attribute that names the worker: backends tell the senders
apart by their resources.
"""

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass

from opentelemetry import context, trace

from orch_core import telemetry
from orch_core.contracts.ids import WorkerId
from orch_core.local.journal import SIZE, Reader, StepTold
from orch_core.local.shared_memory import Shared
from orch_core.telemetry import PastSpan, Sender, WorkerInstruments
from orch_core.timeline import Piece, alone, clock_offset_ns, cut, lasted, spans_of, traced

PHASE = "orch.phase"

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Journal:
    shared: Shared
    reader: Reader
    sender: Sender | None = None  # None: no process has it yet
    instruments: WorkerInstruments | None = None
    died: int | None = None  # time.perf_counter_ns()


class Journals:
    """`drain` is an exporter's, see `telemetry.add_source`; all else is for the agent's loop, which reads nothing."""

    def __init__(self, job: str, started_at: float) -> None:
        self._job, self._started_at = job, started_at
        self._journals: dict[WorkerId, _Journal] = {}

    def open(self, worker: WorkerId) -> str | None:
        """The path at which a new worker finds its journal. None: there is no exporter, or no memory."""
        if not telemetry.is_listened_to():
            return None
        try:
            shared = Shared("orch-journal", SIZE)
        except OSError as error:
            logger.warning("event=no-journal why=%r", str(error))  # then its steps are in no chart
            return None
        self._journals[worker] = _Journal(shared, Reader(shared.memory))
        return shared.path

    def began(self, worker: WorkerId, pid: int) -> None:
        if (journal := self._journals.get(worker)) is not None:
            journal.sender = Sender(worker, pid)

    def ended(self, worker: WorkerId) -> None:
        """The worker has just ended, or was not started. Idempotent."""
        if (journal := self._journals.get(worker)) is not None and journal.died is None:
            journal.died = time.perf_counter_ns()

    def close(self) -> None:
        """The workers that still live are being killed."""
        for worker in list(self._journals):  # an exporter's thread may take some out meanwhile
            self.ended(worker)

    # ---------------------------------------------------------------- for an exporter's thread

    def drain(self) -> list[PastSpan]:
        told: list[tuple[_Journal, Sender, list[StepTold]]] = []
        over: list[_Journal] = []
        for worker, journal in list(self._journals.items()):
            died = journal.died  # once: it may change
            if journal.sender is not None:
                told.append((journal, journal.sender, self._take(journal, died)))
            if died is not None:
                del self._journals[worker]
                over.append(journal)
        try:
            return self._tell(told)
        finally:
            for journal in over:
                journal.shared.close()
                if journal.sender is not None:
                    telemetry.speakers().forget(journal.sender)

    def _take(self, journal: _Journal, died: int | None) -> list[StepTold]:
        lost = journal.reader.lost
        steps = journal.reader.take() if died is None else journal.reader.take_rest(died)
        telemetry.lose_steps(journal.reader.lost - lost)
        return steps

    def _tell(self, told: Sequence[tuple[_Journal, Sender, list[StepTold]]]) -> list[PastSpan]:
        """Spans of the steps that are traced, for all workers alike, and metrics of all steps."""
        numbers = traced([one for _, _, steps in told for one in steps], len(told))
        offset_ns = clock_offset_ns()
        spans: list[PastSpan] = []
        for journal, sender, steps in told:
            if journal.instruments is None:
                journal.instruments = WorkerInstruments(telemetry.speakers().meter_for(sender))
            whole: list[tuple[StepTold, list[Piece]]] = []
            logging = alone(steps)
            for one in steps:
                pieces = cut(one)
                if one.step in numbers or one.step in logging:
                    shown = pieces if one.step in numbers else ()
                    spans += spans_of(one, shown, self._trace_of(one), offset_ns, sender)
                if not one.cut_off:
                    whole.append((one, pieces))
            self._count(whole, numbers, journal.instruments)
            _tell_view(journal.reader.view, journal.instruments)
        return spans

    def _count(
        self, told: Sequence[tuple[StepTold, Sequence[Piece]]], numbers: set[int], instruments: WorkerInstruments
    ) -> None:
        """Metrics. The slowest of the traced steps becomes an exemplar, which links to its trace."""
        if not told:
            return
        slowest = max((one for one, _ in told if one.step in numbers), key=lasted, default=None)
        spent: dict[str, int] = {}
        for one, pieces in told:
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
        _count_all([one for one, _ in told], instruments)

    def _trace_of(self, told: StepTold) -> telemetry.Trace:
        return telemetry.trace_of(telemetry.STEP, self._job, self._started_at, told.step)


def _carrier(its: telemetry.Trace) -> context.Context:
    at = trace.SpanContext(its.id, its.root, is_remote=False, trace_flags=trace.TraceFlags(1))
    return trace.set_span_in_context(trace.NonRecordingSpan(at), context.Context())


def _count_all(told: Sequence[StepTold], instruments: WorkerInstruments) -> None:
    """Sums and newest values: recorded once per export, not once per step."""
    newest = told[-1]
    instruments.step_number.set(newest.step + 1)
    instruments.train_samples.add(sum(one.samples for one in told))
    instruments.sync_bytes.add(sum(one.bytes_sent for one in told))
    if newest.loss is not None:
        instruments.train_loss.set(newest.loss)
    if newest.pass_s:
        instruments.pass_duration.set(newest.pass_s)


def _tell_view(view: tuple[int, int], instruments: WorkerInstruments) -> None:
    """With every export, however long its steps take."""
    number, members = view
    if number:
        instruments.view.number.set(number)
        instruments.view.members.set(members)
