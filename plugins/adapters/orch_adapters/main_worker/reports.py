"""A buffer of metrics for experiment trackers, so that none are lost or sent twice when the sending worker dies."""

import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from orch_adapters.main_worker.journal import Duty, journal_of
from orch_runtime.api.training import AdapterSession
from orch_runtime.api.variables import ScriptState, can_send, detached

MOST = 10_000  # reports; older ones are dropped
REPORT_BYTES = 64 << 10


class MissedReports:
    """A backup of recently logged metrics, in case their sender dies before they reach a tracker such as MLflow.

    Only the main worker, which acts as rank 0, sends metrics. But every worker keeps a copy as part of the job's state,
    so that a replacement can send them. The copies are dropped once the main worker takes part in a later step, because
    it must have sent them by then.

    A report is identified by its step, its names, and the number of earlier reports with both. These numbers are part
    of the state too, because a worker that joins between two such reports would take the second for the first.

    Attributes:
        deliver: A function that sends one set of metrics to the trackers. The framework's adapter sets it.
    """

    changes_in_passes = False
    may_differ = True

    def __init__(self, session: AdapterSession, script: ScriptState) -> None:
        self._script = script
        self._session = session
        self._journal = journal_of(session)
        self.deliver: Callable[[Any], None] = lambda report: None
        self._reports: deque[tuple[Duty, Any]] = deque(maxlen=MOST)
        self._has_loaded_state = False
        self._counted_at = -1  # the step of `_counts`
        self._counts = Counter[str]()
        self._hold_number: int | None = None  # of the script's snapshot at the newest report
        self._counts_at_hold: dict[str, int] = {}

    @contextmanager
    def sending(self, report: Any, names: Iterable[object]) -> Iterator[bool]:
        """Wrap the sending of `report` to an experiment tracker, and yield whether the caller should really send it.

        The answer is False if a previous worker has already sent it. `names` are the names of the report's metrics. A
        small report of plain data is also copied, so that a replacement can send it if the sending worker dies.
        """
        if not self._session.is_in_setup and self._session.is_fast_forwarding:
            yield False
            return
        duty = self.record(report, names)
        is_new = not self._journal.was_ever_completed(duty)
        with self._delivery(duty, is_new=is_new):
            yield is_new
        if self._session.is_main:
            self._journal.complete(duty)

    @contextmanager
    def _delivery(self, duty: Duty, *, is_new: bool) -> Iterator[None]:
        """Return the context for sending a report. It first removes the rows of a sender that died in that report."""
        outputs = self._session.outputs
        writes = is_new and self._session.is_main
        with outputs.for_job(on_all_workers=True), outputs.attempt("report", duty) if writes else nullcontext():
            yield

    def record(self, report: Any, names: Iterable[object] = ()) -> Duty:
        """Keep a report for an experiment tracker, in case the main worker (rank 0) dies before sending it.

        Return the identifier under which the main worker marks the report as sent.
        """
        self.catch_up()
        is_before_passes = self._session.is_before_exchange
        duty = self._next_duty(f"{zlib.crc32(repr((sorted(map(str, names)), is_before_passes)).encode()):x}")
        if can_send(report, REPORT_BYTES):
            self._reports.append((duty, detached(report)))
        return duty

    def _next_duty(self, label: str) -> Duty:
        step = self._session.steps_applied
        if step != self._counted_at:
            self._counted_at = step
            self._counts = Counter()
            self._counts_at_hold = {}
        if self._script.hold_number != self._hold_number:
            self._hold_number = self._script.hold_number
            self._counts_at_hold = dict(self._counts)
        self._counts[label] += 1
        return Duty(step, f"{label} {self._counts[label]}")

    def after_exchange(self) -> None:
        if self._session.main_worker is not None:
            self._reports.clear()

    def _unsent(self) -> list[tuple[Duty, Any]]:
        """Return the reports that a dead worker has not delivered, if this worker has just taken over as rank 0."""
        is_unknown = self._session.resumed_at and self._journal.passed < 0  # these may be other trackers
        if is_unknown or not (self._has_loaded_state and self._session.is_main):
            return []
        return [pending for pending in self._reports if self._journal.is_missing(pending[0])]

    def remove_partial_rows(self) -> None:
        """Remove the rows of the report in which a sender has died, as the next workers could not identify them."""
        for duty, _ in self._unsent():
            with self._delivery(duty, is_new=True):
                pass

    def catch_up(self) -> None:
        """Send the metrics that a dead worker logged but did not deliver to experiment trackers such as MLflow."""
        unsent = self._unsent()
        self._has_loaded_state = False
        for duty, report in unsent:
            with self._delivery(duty, is_new=True):
                self.deliver(report)
            self._journal.complete(duty)

    def state_dict(self) -> dict[str, Any]:
        # A worker that gets the script's variables from a snapshot makes the reports since that snapshot again.
        is_held = self._hold_number is not None and self._hold_number == self._script.hold_number
        counts = dict(self._counts_at_hold if is_held else self._counts)
        return {"due": [(*duty, report) for duty, report in self._reports], "counted": (self._counted_at, counts)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._reports = deque(((Duty(step, name), report) for step, name, report in state.get("due", ())), MOST)
        self._has_loaded_state = True
        self._counted_at, counts = state.get("counted", (-1, {}))
        self._counts = Counter(counts)
        self._counts_at_hold = dict(counts)
