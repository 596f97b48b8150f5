"""Measures the phases of a step: data, forward, backward, sync, wait, optimizer.

The script's thread only writes a time stamp into the journal when a phase begins, so a step costs some microseconds.
The agent makes metrics and spans of that (:mod:`orch_core.agent.report.journals`). Without an exporter nothing is written at
all.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from time import perf_counter_ns

from orch_core import telemetry
from orch_core.contracts.ids import GlobalStep
from orch_core.local.journal import BACKWARD, BEGIN, WAIT, Interval, Journal

LOSS = "loss"
LOGGED_LIMIT = 64  # names of one step


class Stopwatch:
    """A step begins with the batch, in the script's own code. Each phase ends the one before."""

    def __init__(self) -> None:
        self._step = GlobalStep(-1)
        self._journal: Journal | None = None  # without an exporter
        #: enter(phase), with the journal's number of the phase. The journal's own method: a step calls it twenty times.
        self.enter: Callable[[int], None] = _keep_nothing

    def begin(self, step: GlobalStep) -> None:
        if telemetry.STEPS_TOLD.is_open:
            self._step, self._journal = step, telemetry.STEPS_TOLD
            self.enter = self._journal.mark
            self._journal.mark(BEGIN, 0, step)

    def enter_backward(self) -> None:
        self.enter(BACKWARD)

    def tell(
        self,
        *,
        leads: bool,
        logged: Mapping[str, float],
        samples: int,
        bytes_sent: int,
        pass_s: float,
        waits: Sequence[Interval],
    ) -> None:
        """The outer body is over."""
        if self._journal is None:
            return
        ended = perf_counter_ns()
        for begin, end in waits:
            self._journal.mark(WAIT, begin, end)
        if leads:
            for name, value in itertools.islice(logged.items(), LOGGED_LIMIT):
                if name != LOSS:
                    self._journal.log(name, value)
        self._journal.end(ended, self._step, leads, logged.get(LOSS), samples, bytes_sent, pass_s)


def _keep_nothing(phase: int) -> None: ...
