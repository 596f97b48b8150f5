"""A buffer of reports to experiment trackers, so that none is lost when the main worker is replaced."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from orch_adapters import object_changes
from orch_runtime.api.training import Session

MOST = 10_000  # reports; older ones are dropped
REPORT_BYTES = 64 << 10


class MissedReports:
    """The tracker reports that the main worker may not have sent yet. They are part of the job's state.

    Every worker records each report. Once the main worker has taken part in a later step it has sent them, and they are
    dropped. So its successor repeats the reports of one step at most.

    Attributes:
        deliver: Sends a recorded report to the trackers. The adapter sets it.
    """

    changes_in_passes = False
    may_differ = True

    def __init__(self, session: Session) -> None:
        self._session = session
        self.deliver: Callable[[Any], None] = lambda report: None
        self._reports: deque[tuple[int, Any]] = deque(maxlen=MOST)
        self._count = 0
        self._sent = 0  # by this worker, if it is the main one

    def record(self, report: Any) -> None:
        """Record a report that the framework is about to send to its trackers, if it is plain data and small."""
        self.catch_up()
        if object_changes.can_send(report, REPORT_BYTES):
            self._sent = self._count = self._count + 1
            self._reports.append((self._count, object_changes.detached(report)))

    def after_exchange(self) -> None:
        if self._session.steps.main_worker is not None:
            self._reports.clear()

    def catch_up(self) -> None:
        """Send the reports that the trackers may have missed, if this worker has replaced the main worker.

        A worker that has restored a checkpoint sends none.
        """
        if self._sent == self._count:
            return
        missed, self._sent = [report for number, report in self._reports if number > self._sent], self._count
        if self._session.is_main and not self._session.steps.resumed_at:
            for report in missed:
                self.deliver(report)

    def state_dict(self) -> dict[str, Any]:
        return {"count": self._count, "reports": [*self._reports]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._count, self._reports = state["count"], deque(state["reports"], MOST)
