"""Supervision of this host's processes of one ``torch.distributed`` world, which must be stopped together."""

import logging
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent.spawn.fork_client import ForkClient, PendingFork
from orch_runtime.agent.spawn.process import Child, Spawner

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class World:
    """The settings with which this host's processes join a ``torch.distributed`` process group.

    They give the world size, this host's ranks, and the address of the group's `TCPStore`.
    """

    size: int
    first_rank: int
    local_size: int
    store_host: str
    store_port: int

    def variables(self, local_rank: int) -> dict[str, str]:
        """Return the environment variables from which ``init_process_group`` configures one process."""
        return {
            "RANK": str(self.first_rank + local_rank),
            "WORLD_SIZE": str(self.size),
            "LOCAL_RANK": str(local_rank),
            "LOCAL_WORLD_SIZE": str(self.local_size),
            "MASTER_ADDR": self.store_host,
            "MASTER_PORT": str(self.store_port),
        }


@dataclass(eq=False, repr=False)
class ProcessGroup:
    """A set of child processes that are started one by one and stopped together. Use it only on the event loop.

    The callbacks `started(child)` and `exited(child)` are called once for each process. If a process cannot be created,
    `failed(name, error)` is called instead. When one process exits, the caller decides whether to stop the others.

    Each child leads its own Unix process group, which contains its descendants. By default, they are killed when the
    child exits. If `keeps_descendants` is true, the caller must kill them itself and then call :meth:`Spawner.forget`.
    """

    spawner: Spawner
    fork_server: ForkClient | None
    _: KW_ONLY
    started: Callable[[Child], None]
    exited: Callable[[Child], None]
    failed: Callable[[str, ConfigurationError], None]
    keeps_descendants: bool = False

    def __post_init__(self) -> None:
        self._forks: dict[str, tuple[PendingFork, int]] = {}  # with the descriptor for the output
        self._children: dict[str, Child] = {}
        self._kill_at: float | None = None

    @property
    def busy(self) -> bool:
        """Whether any process of this group is still alive, or is just being started."""
        return bool(self._children or self._forks)

    @property
    def is_ending(self) -> bool:
        """Whether the agent has sent this group's processes a signal to make them exit."""
        return self._kill_at is not None

    def start(self, name: str, program: Sequence[str], environment: Mapping[str, str], output: int) -> None:
        """Start a child process that runs `program` and prints to the file descriptor `output`.

        For speed, the child is forked from a helper process that has already imported torch. If that is not possible,
        it is started as an ordinary program. This object closes `output`, so the caller must not.
        """

        def on_forked(child: Child | None) -> None:
            self._forks.pop(name, None)
            try:
                child = self._children[name] = child or self.spawner.spawn(name, program, environment, output)
            except ConfigurationError as error:
                self.failed(name, error)
                return
            finally:
                os.close(output)
            child.watch(self._exited, kills_group=not self.keeps_descendants)
            logger.info("event=process-started name=%s pid=%d", name, child.pid)
            self.started(child)

        server = self.fork_server
        if server is None or (pending := server.fork(name, program, environment, output, on_forked)) is None:
            on_forked(None)
        else:
            self._forks[name] = pending, output

    def end(self, now: float, grace_s: float, number: int = signal.SIGTERM) -> float | None:
        """Ask all processes to exit, and kill those that are still running `grace_s` seconds later.

        The first call sends the signal `number`. A suspended process cannot handle it, and is killed at once. This
        method does not wait. It returns the monotonic time at which it must be called again to send SIGKILL, or None if
        no further call is needed.
        """
        if self._kill_at is None:
            self._kill_at = now + grace_s
            self._cancel_forks()
            for child in self._children.values():
                child.signal_group(signal.SIGKILL if child.stopped else number)
        if now < self._kill_at:
            return self._kill_at if self.busy else None
        self.kill()
        return None

    def kill(self) -> None:
        """Send SIGKILL to every process of this group, and to the subprocesses that they have started."""
        self._kill_at = float("-inf")
        self._cancel_forks()
        for child in self._children.values():
            child.kill()

    def _cancel_forks(self) -> None:
        forks, self._forks = self._forks, {}
        for pending, output in forks.values():
            pending.cancel()
            os.close(output)

    def _exited(self, child: Child) -> None:
        if not self.keeps_descendants:
            self.spawner.forget(child)
        del self._children[child.name]
        logger.info("event=process-ended name=%s exit_code=%s", child.name, child.exit_code)
        self.exited(child)
