"""The processes of one worker, which the agent starts, watches and ends as a unit.

A worker has one process, or several with ``--procs-per-worker``. When one of them dies or fails, the others are killed,
and the worker ends with that process's exit code. When local rank 0 exits, the worker is over.
"""

import logging
import secrets
import signal
from collections.abc import Callable, Mapping, Sequence

from orch_core.agent.spawn.deathwatch import DeathWatch
from orch_core.agent.spawn.fork_client import ForkServer
from orch_core.agent.spawn.process import Child, Spawner
from orch_core.agent.spawn.process_group import ProcessGroup
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId
from orch_core.local import local_ranks
from orch_core.local.death_detection_lock import VARIABLE as LIFELINE
from orch_core.local.death_detection_lock import Lifeline

logger = logging.getLogger(__name__)


class WorkerGroup:
    """The processes of one incarnation of a worker. Use it only on the agent's event loop.

    `started` is called when its first process exists, `dies` as soon as a signal is killing any of them, and `ended`
    when all have been reaped. `failed` is called if a process cannot be created.
    """

    def __init__(
        self,
        worker: WorkerId,
        spawner: Spawner,
        fork_server: ForkServer | None,
        *,
        started: Callable[["WorkerGroup"], None],
        dies: Callable[["WorkerGroup", int], None],
        ended: Callable[["WorkerGroup"], None],
        failed: Callable[["WorkerGroup", ConfigurationError], None],
    ) -> None:
        self.worker = worker
        self.pid = 0  # of the process that has started first; 0: none has yet
        self.exit_code: int | None = None  # of the process that has ended the worker
        self.children: dict[int, Child] = {}  # by local rank
        self._on_start, self._on_death, self._on_end, self._on_failure = started, dies, ended, failed
        self._group = ProcessGroup(
            spawner, fork_server, started=self._started, exited=self._exited, failed=self._failed
        )
        self._ranks: dict[str, int] = {}  # by the name of the process
        self._lifelines: dict[int, Lifeline] = {}  # of the processes that have not started yet
        self._watches: dict[int, DeathWatch] = {}

    def start(self, program: Sequence[str], environments: Sequence[Mapping[str, str]], log: Callable[[], int]) -> None:
        """Start one process for each of `environments`. `log` returns a new descriptor for a process's output."""
        address = f"orch-{self.worker}-{secrets.token_hex(16)}"
        for rank, environment in enumerate(environments):
            if self._group.is_ending:
                return
            name, env = f"{self.worker}:{rank}" if rank else self.worker, dict(environment)
            self._ranks[name] = rank
            if len(environments) > 1:
                env |= {local_ranks.RANK_VARIABLE: str(rank), local_ranks.ADDRESS_VARIABLE: address}
            try:
                self._lifelines[rank] = Lifeline()
                env[LIFELINE] = self._lifelines[rank].path
            except OSError as error:
                logger.warning("event=no-lifeline why=%r", str(error))  # a death is noticed when the memory is freed
            self._group.start(name, program, env, log())

    @property
    def stopped(self) -> bool:
        """Whether any process is stopped by a signal or frozen by its cgroup."""
        return any(child.alive and child.stopped for child in self.children.values())

    def signal(self, number: int) -> None:
        """Send a signal to local rank 0, which decides for all when the worker leaves."""
        if 0 in self.children:
            self.children[0].signal(number)
        else:
            self.kill()

    def kill(self) -> None:
        """Send SIGKILL to all processes and to those that they have started, and start no more."""
        self._group.kill()
        while self._lifelines:
            self._lifelines.popitem()[1].close()

    def close(self) -> None:
        """Kill the processes, and stop watching them."""
        self.kill()
        while self._watches:
            self._watches.popitem()[1].close()

    def _started(self, child: Child) -> None:
        rank, is_first = self._ranks[child.name], not self.children
        self.children[rank] = child
        if (lifeline := self._lifelines.pop(rank, None)) is not None:
            self._watches[rank] = DeathWatch(child, lifeline, self._dies)
            self._watches[rank].start()
        if is_first:
            self.pid = child.pid
            self._on_start(self)

    def _failed(self, _: str, error: ConfigurationError) -> None:
        self.kill()
        self._on_failure(self, error)

    def _dies(self, _: Child, number: int) -> None:
        if self.exit_code is None:
            self.exit_code = -number
            self._on_death(self, number)

    def _exited(self, child: Child) -> None:
        rank, code = self._ranks[child.name], child.exit_code
        if (watch := self._watches.pop(rank, None)) is not None:
            watch.close()
        if code or rank == 0:
            if self.exit_code is None or (self.exit_code == 0 and code != -signal.SIGKILL):
                self.exit_code = code
            self.kill()
        if not self._group.busy:
            self._on_end(self)
