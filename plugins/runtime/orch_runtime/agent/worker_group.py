"""The processes of one worker, which the agent starts, watches and ends as a unit.

A worker has one process, or several with ``--procs-per-worker``. The process with local rank 0 starts first. Its PID
counts as the worker's PID, and the worker ends when it exits.

If any process is killed or exits with an error, the agent kills the others, and that process's exit code becomes the
worker's. A process that exits with code 0 may simply have finished its work. The others are then notified instead of
killed, and they fail only if they still need that process.
"""

import logging
import secrets
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId, process_name, worker_and_local_rank
from orch_runtime.agent.spawn.death_watch import DeathWatch
from orch_runtime.agent.spawn.fork_client import ForkClient
from orch_runtime.agent.spawn.process import Child, Spawner
from orch_runtime.agent.spawn.process_group import ProcessGroup
from orch_runtime.local import local_ranks
from orch_runtime.local.exit_report import ExitReport
from orch_runtime.local.lifeline import VARIABLE as LIFELINE
from orch_runtime.local.lifeline import Lifeline

logger = logging.getLogger(__name__)


class GroupOwner(Protocol):
    """The callbacks through which a :class:`WorkerGroup` reports that a worker's processes start and exit."""

    def open_log(self, process: str) -> int:
        """Return a new file descriptor to use as stdout and stderr of the worker process named `process`."""

    def started(self, group: WorkerGroup) -> None:
        """Handle the start of one of a worker's processes. This is called for each, beginning with local rank 0."""

    def dies(self, group: WorkerGroup, number: int) -> None:
        """Record that the worker is being killed by the signal `number`. Some of its processes may still be exiting."""

    def ended(self, group: WorkerGroup) -> None:
        """Handle the end of a worker, after all of its processes have exited and been reaped.

        This is not called for a worker that never got to start a process.
        """

    def cannot_start(self, group: WorkerGroup, error: ConfigurationError) -> None:
        """Record that one of the worker's processes cannot be created. The others are being killed."""


@dataclass(eq=False, repr=False)
class WorkerGroup:
    """The processes of one worker, which start and end together. Use it only on the agent's event loop.

    `environments` has the environment variables of each process, so its length is the number of processes.
    """

    worker: WorkerId
    program: Sequence[str]
    environments: Sequence[Mapping[str, str]]
    spawner: Spawner
    fork_server: ForkClient | None
    owner: GroupOwner

    def __post_init__(self) -> None:
        self.size = len(self.environments)
        self.exit_code: int | None = None  # of the process that has ended the worker
        self.ended_by: int | None = None  # its local rank; None if it is the only one, or if the agent has killed it
        self.children: dict[int, Child] = {}  # by local rank
        self._group = ProcessGroup(
            self.spawner, self.fork_server, started=self._started, exited=self._exited, failed=self._failed
        )
        self._address = f"orch-{self.worker}-{secrets.token_hex(16)}"
        self._has_stopped_rank_zero = False  # see `follow_stops`
        self._lifelines: dict[int, Lifeline] = {}  # of the processes that have not started yet
        self._watches: dict[int, DeathWatch] = {}
        self._exits: ExitReport | None = None  # names a local rank that has exited with code 0

    @property
    def pid(self) -> int:
        return self.children[0].pid

    @property
    def pids(self) -> tuple[int, ...]:
        """The PIDs of the worker's processes, ordered by local rank. The tuple is empty until all have started."""
        return tuple(self.children[rank].pid for rank in range(self.size)) if len(self.children) == self.size else ()

    @property
    def names(self) -> list[str]:
        """The names of this worker's processes, in the order of their local ranks."""
        return [process_name(self.worker, rank) for rank in range(self.size)]

    def start(self) -> None:
        try:
            self._exits = ExitReport() if self.size > 1 else None
        except OSError as error:
            logger.warning("event=no-exit-report why=%r", str(error))  # an early exit is noticed later
        self._start(0)

    def follow_stops(self) -> int | None:
        """Return the local rank of a suspended process of this worker, or None if none is suspended.

        A process can be suspended by a signal or by its cgroup. While any other rank is suspended, this method keeps
        local rank 0 suspended too. The whole worker then stops responding, so the leader removes it from the view and
        has it replaced, like a suspended single-process worker. Call this regularly.
        """
        stopped = [rank for rank, child in self.children.items() if child.alive and child.stopped]
        other = next(filter(None, stopped), None)
        if other is not None and 0 not in stopped:
            self._has_stopped_rank_zero = True
            self.children[0].signal(signal.SIGSTOP)
        elif other is None and self._has_stopped_rank_zero:
            self._has_stopped_rank_zero = False
            self.children[0].signal(signal.SIGCONT)
            return None
        return other or next(iter(stopped), None)

    def is_busy(self, now: float) -> bool:
        """Return whether the thread that sends the worker's statuses does not get to run. Call this regularly."""
        return 0 in self._watches and self._watches[0].is_busy(now)

    def signal(self, number: int) -> None:
        """Send a signal to every process of this worker, so that the script's signal handler runs in each."""
        for child in self.children.values():
            child.signal(number)

    def kill(self) -> None:
        """Send SIGKILL to this worker's processes and their subprocesses, and cancel any pending process starts."""
        self._group.kill()
        while self._lifelines:
            self._lifelines.popitem()[1].close()
        if self._exits is not None:
            self._exits.close()
            self._exits = None

    def close(self) -> None:
        """Kill this worker's processes, and stop watching for their deaths."""
        self.kill()
        while self._watches:
            self._watches.popitem()[1].close()

    def _start(self, rank: int) -> None:
        if self._group.is_ending:
            return
        name = process_name(self.worker, rank)
        env = dict(self.environments[rank])
        if self.size > 1:
            env |= {local_ranks.RANK_VARIABLE: str(rank), local_ranks.ADDRESS_VARIABLE: self._address}
        if self._exits is not None:
            env[local_ranks.EXITS_VARIABLE] = self._exits.path
        try:
            self._lifelines[rank] = Lifeline()
            env[LIFELINE] = self._lifelines[rank].path
        except OSError as error:
            logger.warning("event=no-lifeline why=%r", str(error))  # a death is noticed when the memory is freed
        self._group.start(name, self.program, env, self.owner.open_log(name))

    def _started(self, child: Child) -> None:
        rank = _rank_of(child)
        self.children[rank] = child
        if (lifeline := self._lifelines.pop(rank, None)) is not None:
            self._watches[rank] = DeathWatch(child, lifeline, self._dies)
            self._watches[rank].start()
        self.owner.started(self)
        for other in () if rank else range(1, self.size):
            self._start(other)

    def _failed(self, _: str, error: ConfigurationError) -> None:
        self.kill()
        self.owner.cannot_start(self, error)

    def _dies(self, child: Child, number: int) -> None:
        if self.exit_code is None:
            self._end_with(child, -number)
            self.owner.dies(self, number)

    def _exited(self, child: Child) -> None:
        rank = _rank_of(child)
        code = child.exit_code or 0
        if (watch := self._watches.pop(rank, None)) is not None:
            watch.close()
        if code < 0 and self._group.busy:
            self._dies(child, -code)  # if the watch has not been faster
        if self.exit_code is None and (code or rank == 0):
            self._end_with(child, code)
        elif self.exit_code == 0 and code not in (0, -signal.SIGKILL):  # rank 0 has exited while this one was failing
            self.exit_code = code
            self.ended_by = rank
        elif self._exits is not None and not self._exits.read():
            with suppress(OSError):  # it may be in a full /dev/shm; the early exit is then noticed later
                self._exits.write(str(rank).encode())
        if not self._group.busy:
            self.owner.ended(self)

    def _end_with(self, child: Child, code: int) -> None:
        self.exit_code = code
        if code and self.size > 1 and not self._group.is_ending:
            self.ended_by = _rank_of(child)
        self.kill()


def _rank_of(child: Child) -> int:
    return worker_and_local_rank(child.name)[1]
