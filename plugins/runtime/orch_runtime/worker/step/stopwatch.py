"""The timing of a step's phases: data, forward, backward, sync, wait and optimizer.

The script's thread only writes a timestamp into the journal when a phase begins, so a step costs a few microseconds.
The agent turns the journal into metrics and spans (:mod:`orch_runtime.agent.report.journals`). Without an
exporter nothing is written.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from time import perf_counter_ns

from orch_core.contracts.ids import GlobalStep
from orch_runtime.local.step_journal import BACKWARD, BEGIN, WAIT, Interval, Journal
from orch_runtime.worker import journal as worker_journal

LOSS = "loss"
LOGGED_LIMIT = 64  # the most logged names that are exported for one step


class Stopwatch:
    """The recorder of the phases of steps.

    A step begins when its batch is yielded, and each phase ends the previous.
    """

    def __init__(self) -> None:
        self._step = GlobalStep(-1)
        self._journal: Journal | None = None  # None without an exporter
        #: Starts the phase with this journal number. It is the journal's own method, because a step calls it twenty
        #: times.
        self.enter: Callable[[int], None] = _keep_nothing

    def begin(self, step: GlobalStep) -> None:
        if worker_journal.STEPS.is_open:
            self._step, self._journal = step, worker_journal.STEPS
            self.enter = self._journal.mark
            self._journal.mark(BEGIN, 0, step)

    def enter_backward(self) -> None:
        self.enter(BACKWARD)

    def end_step(
        self,
        *,
        leads: bool,
        logged: Mapping[str, float],
        samples: int,
        bytes_sent: int,
        pass_s: float,
        waits: Sequence[Interval],
    ) -> None:
        """Write the end of the step and its statistics to the journal, after the post-backward code.

        Logged values other than the loss are written only if `leads` is true, which holds for one member.
        """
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
