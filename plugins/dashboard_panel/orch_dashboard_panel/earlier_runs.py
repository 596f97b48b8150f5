"""Access to the dashboard history of the earlier runs that a job resumed, so that charts cover the whole training."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from orch_dashboard_panel.sqlite_storage import FILE, History, HistoryError
from orch_dashboard_panel.store import Logged, Store

logger = logging.getLogger(__name__)


class EarlierRuns:
    """The dashboard histories of earlier runs, given their folders (newest first). Unreadable files are skipped."""

    def __init__(self, runs: Sequence[Path]) -> None:
        self._runs = runs

    def load(self, store: Store, now_s: float) -> None:
        """Load the telemetry of all earlier runs into an empty store, oldest run first."""
        for kept in _opened(reversed(self._runs)):
            kept.load(store, now_s)

    def logged_names(self) -> list[str]:
        return [name for kept in _opened(reversed(self._runs)) for name in kept.logged_names()]

    def logged(self, start_s: float, end_s: float, until: int | None) -> Iterator[Logged]:
        """Yield the logged values of the earlier runs' steps that ended between `start_s` and `end_s`, oldest run
        first.

        Each run is cut off before the first step that a later run logged. `until` is the first step that the current
        run logged, if any.
        """
        limits = []
        for kept in _opened(self._runs):
            limits.append(until)
            until = min((step for step in (kept.first_logged(), until) if step is not None), default=None)
        for kept in _opened(reversed(self._runs)):
            limit = limits.pop()
            yield from (row for row in kept.logged(start_s, end_s) if limit is None or row.step < limit)


def _opened(runs: Iterator[Path] | Sequence[Path]) -> Iterator[History]:
    """Open, yield and close the history of each run in turn, skipping missing and unreadable ones."""
    for run in runs:
        if (run / FILE).exists():
            try:
                history = History(run / FILE)
            except HistoryError as error:
                logger.warning("event=earlier-run-left-out error=%r", str(error))
                continue
            with closing(history):
                yield history
