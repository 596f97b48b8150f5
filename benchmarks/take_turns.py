"""A gate that lets running programs take turns on the machine, a fraction of a second each.

A shared machine's speed changes from second to second, and a program takes several seconds to start. So all programs
start once, and each waits at its gate while another trains. The client is `Turns` in
`workloads/plain_ddp_orch_loops.py`, which receives a number of steps and replies with their times.

All processes of a waiting program are suspended, so that each program alone pays for its launcher.
"""

import json
import socket
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import TextIO

from suspension import suspended

GATE = "gate"  # a socket in the folder that a program is given
FEWEST_STEPS = 4
LOOK_S = 0.2


@dataclass(frozen=True, slots=True)
class Turn:
    step_s: float  # the median
    mean_step_s: float
    peak_kib: int  # of the largest process
    sent: float  # bytes per step, if they are counted
    checks_s: float  # in orch's guard and comparisons of states, summed over the processes
    steps_s: float  # in the steps, likewise


class Gate:
    """The controller that tells one benchmarked program when to train, so that programs alternate on the machine.

    The program's processes wait between their turns, and end when the gate is closed.
    """

    def __init__(self, folder: Path, processes: int, patience_s: float) -> None:
        self.sent: Callable[[], int] = lambda: 0  # returns the bytes that the program has sent so far
        self._list_pids: Callable[[], Iterable[int]] = tuple
        self._processes = processes
        self._patience_s = patience_s
        self._open = ExitStack()
        self._listener = self._open.enter_context(socket.create_server(str(folder / GATE), family=socket.AF_UNIX))
        self._listener.settimeout(LOOK_S)
        self.pids: list[int] = []  # of the processes that have connected
        self._lines: list[TextIO] = []
        self._step_s = 0.0

    def await_warm(self, is_running: Callable[[], bool], list_pids: Callable[[], Iterable[int]]) -> None:
        """Wait until all processes have connected and warmed up.

        Raise EOFError if the program ends or never connects.

        `list_pids` returns all processes of the program, including its launcher, agents and coordinators.
        """
        self._list_pids = list_pids
        until = time.monotonic() + self._patience_s
        while len(self._lines) < self._processes:
            if not is_running() or time.monotonic() > until:
                raise EOFError
            with suppress(TimeoutError), self._listener.accept()[0] as connection:
                connection.settimeout(self._patience_s)
                self.pids.append(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED))
                self._lines.append(self._open.enter_context(connection.makefile("rw")))
        self._collect()

    def let_run(self, seconds: float, gates: Iterable[Gate]) -> Turn:
        """Let the program train for about `seconds`, and return its timings. Raise EOFError if it has ended.

        The programs at all other `gates` are suspended meanwhile.
        """
        steps = max(FEWEST_STEPS, round(seconds / self._step_s))
        with ExitStack() as stack:
            for other in gates:
                if other is not self:
                    stack.enter_context(suspended(other._list_pids))
            before = self.sent()
            for line in self._lines:
                print(steps, file=line, flush=True)
            return replace(self._collect(), sent=(self.sent() - before) / steps)

    def close(self) -> None:
        self._open.close()

    def _collect(self) -> Turn:
        told: Sequence[str] = [line.readline() for line in self._lines]
        if not all(told):
            raise EOFError
        times, peaks, work = zip(*map(json.loads, told), strict=True)
        steps = [after - before for ended in times for before, after in pairwise(ended)]
        self._step_s = statistics.median(steps)
        checks_s, steps_s = (sum(one[key] for one in work) for key in ("checks_s", "steps_s"))
        return Turn(self._step_s, statistics.fmean(steps), max(peaks), 0.0, checks_s, steps_s)
