"""The part of an agent that runs coordinator processes and restarts them when they exit.

A restarted coordinator recovers its state from disk. The first restart is immediate. If the coordinator keeps exiting
soon after its start, the delay before each restart grows.

Training steps do not need the coordinators. So once the job has started, this module reports a failure only if too few
coordinators can run to form a Raft majority. The agent decides whether that ends the job.
"""

import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.cluster_state import Event, Failure
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import CoordinatorId, WorkerId
from orch_core.filesystem import free_bytes
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.agent.spawn.process import Child, Spawner
from orch_runtime.local.priority import sparing_a_core
from orch_runtime.protocol.exit_codes import cause_of, how_it_ended

STEADY_S = 5.0  # a process that exits sooner than this counts as a failed start
FIRST_DELAY_S = 0.1
LONGEST_DELAY_S = 5.0
HOPELESS_STARTS = 6  # consecutive failed starts after which a coordinator counts as unable to run
WRONG_USE = 2  # exit code for a configuration error, which a retry cannot fix
LOG_TAIL = 4096  # bytes at the end of the log that are searched for the reason
LEAST_FREE = 64 * 1024  # a disk with fewer free bytes than this counts as full

Program = Callable[[Path, str], Sequence[str]]


def coordinator_program(job_file: Path, which: str) -> Sequence[str]:
    return [sys.executable, "-P", "-m", "orch_runtime.coordinator.main", "--job-file", str(job_file), "--id", which]


logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Replica:
    id: CoordinatorId
    on_exit: Callable[[_Replica, Child], None]  # a method of its current supervisor
    child: Child | None = None
    failed_starts: int = 0
    due_at: float = float("-inf")
    exit_code: int | None = None

    @property
    def is_hopeless(self) -> bool:
        if self.child is not None and self.child.alive and time.monotonic() - self.child.started_at >= STEADY_S:
            return False
        return self.failed_starts >= HOPELESS_STARTS or (self.exit_code == WRONG_USE and self.failed_starts > 0)


class Coordinators:
    """The coordinator processes that this host runs for a job."""

    def __init__(
        self,
        folder: JobFolder,
        ids: Sequence[CoordinatorId],
        spawner: Spawner,
        program: Program,
        environment: Mapping[str, str],
        changed: Callable[[], None],
    ) -> None:
        self._folder = folder
        self._replicas = [_Replica(which, self._ended) for which in ids]
        self._spawner = spawner
        self._program = program
        self._environment = environment
        self._changed = changed
        self._ending = False
        self.report: Callable[[Event], None] | None = None  # receives the coordinators' deaths

    @property
    def alive(self) -> bool:
        return any(r.child is not None and r.child.alive for r in self._replicas)

    @property
    def ids(self) -> list[CoordinatorId]:
        return [replica.id for replica in self._replicas]

    def keep(self, ids: Sequence[CoordinatorId]) -> None:
        """Set the IDs of the coordinators that this host should run.

        A running coordinator that is not in `ids` is killed, because the leader has removed it from the Raft group.
        """
        if ids == self.ids:
            return
        known = {replica.id: replica for replica in self._replicas}
        for replica in self._replicas:
            if replica.id not in ids and replica.child is not None:
                replica.child.signal(signal.SIGKILL)
        self._replicas = [known.get(which) or _Replica(which, self._ended) for which in ids]
        self._changed()

    def take_over(self, earlier: Coordinators) -> None:
        """Take over the supervision of running coordinator processes from `earlier`, another instance of this class.

        Afterwards this object supervises only those processes, and `earlier` supervises none.
        """
        self._replicas, earlier._replicas = earlier._replicas, []
        for replica in self._replicas:
            replica.on_exit = self._ended

    def reconcile(self, now: float) -> float | None:
        """Start each coordinator that is not running and whose restart delay has passed.

        Return the monotonic time at which the next delay ends, or None if no coordinator is waiting.
        """
        if self._ending:
            return None
        absent = [replica for replica in self._replicas if replica.child is None or not replica.child.alive]
        due_times = [replica.due_at for replica in absent if now < replica.due_at]
        if due := [replica for replica in absent if now >= replica.due_at]:
            with sparing_a_core(len(due)) as variables:  # leave a core for the workers' much slower import of torch
                for replica in due:
                    self._start(replica, {**self._environment, **variables})
        return min(due_times, default=None)

    def failure(self, *, begun: bool) -> Failure | None:
        """Return a `Failure` if too many coordinators keep crashing, or None if enough of them can run.

        `begun` says whether the coordinators have ever formed a Raft majority. If they have, a majority is enough. If
        they have not, every coordinator must be able to start, because forming a new Raft group may need all of them.
        """
        hopeless = [r for r in self._replicas if r.is_hopeless]
        if len(self._replicas) - len(hopeless) > len(self._replicas) // 2:
            hopeless = [r for r in hopeless if not begun and r.failed_starts >= HOPELESS_STARTS]
        if not hopeless:
            return None
        replica = hopeless[0]
        wrong_use = replica.exit_code == WRONG_USE
        how = how_it_ended(replica.exit_code, guess=True)
        return Failure(
            worker=WorkerId(replica.id),  # the field for a worker's id names the coordinator here
            kind="configuration" if wrong_use else "exit",
            message=f"coordinator {replica.id} {how} repeatedly: {self._reason(replica)}",
            exit_code=2 if wrong_use else 1,
        )

    def signal(self, number: int) -> None:
        """Send the signal `number` to this host's coordinators. From now on they are not restarted when they exit."""
        self._ending = True
        for replica in self._replicas:
            if replica.child is not None:
                replica.child.signal(number)

    def _start(self, replica: _Replica, environment: Mapping[str, str]) -> None:
        output = self._open_log(replica)
        try:
            child = self._spawner.spawn(
                f"coordinator {replica.id}",
                self._program(self._folder.description_path, replica.id),
                environment,
                output,
            )
        except ConfigurationError as error:
            logger.warning("event=coordinator-not-started coordinator=%s why=%r", replica.id, str(error))
            self._failed(replica, None)
            return
        finally:
            os.close(output)
        replica.child = child

        def ended(_: Child) -> None:
            self._spawner.forget(child)
            replica.on_exit(replica, child)

        child.watch(ended)

    def _open_log(self, replica: _Replica) -> int:
        """Open the log file that becomes a coordinator's stdout and stderr, and return its descriptor.

        The coordinator writes to the file directly, because a full pipe to the agent would block it.
        """
        folder = self._folder.coordinator(replica.id)
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            return os.open(folder / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        except OSError:
            return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def _ended(self, replica: _Replica, child: Child) -> None:
        logger.info("event=coordinator-ended coordinator=%s exit_code=%s", replica.id, child.exit_code)
        self._report_death(replica, child.exit_code)
        if time.monotonic() - child.started_at >= STEADY_S:
            replica.failed_starts = 0
            replica.due_at = float("-inf")
            replica.exit_code = child.exit_code
        else:
            self._failed(replica, child.exit_code)
        self._changed()

    def _report_death(self, replica: _Replica, exit_code: int | None) -> None:
        """Add a coordinator's unexpected exit to the job's event log.

        If the coordinator keeps failing to start with the same exit code, the repetitions are left out so that they do
        not flood the log.
        """
        is_repeated = replica.failed_starts >= HOPELESS_STARTS and exit_code == replica.exit_code
        if self.report is not None and exit_code and replica.id in self.ids and not (self._ending or is_repeated):
            text = f"coordinator {replica.id} {how_it_ended(exit_code)}"
            self.report(
                Event(time.time(), EventKind.COORDINATOR_DIED, text, cause=cause_of(exit_code), coordinator=replica.id)
            )

    def _failed(self, replica: _Replica, exit_code: int | None) -> None:
        """Count a failed start and schedule the next attempt, with exponential backoff.

        The first retry is immediate, because the coordinator may simply have been killed.
        """
        replica.exit_code = exit_code
        replica.failed_starts += 1
        if replica.failed_starts > 1:
            delay = min(FIRST_DELAY_S * 2.0 ** (replica.failed_starts - 2), LONGEST_DELAY_S)
            replica.due_at = time.monotonic() + delay

    def _reason(self, replica: _Replica) -> str:
        path = self._folder.coordinator(replica.id) / "log"
        try:
            free = free_bytes(self._folder.path)
            if free is not None and free < LEAST_FREE:
                return f"the disk that holds {self._folder.path} is full"
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - LOG_TAIL))
                lines = file.read().decode("utf-8", "replace").strip().splitlines()
        except OSError:
            lines = []
        reason = clean(lines[-1]).removeprefix("orch coordinator: ") if lines else "it printed nothing"
        return f"{reason} (its log is {path})"
