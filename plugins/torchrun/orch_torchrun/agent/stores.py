"""The store processes of one host: the one that the current generation uses, and a spare for the next generation.

Every host keeps a spare, because any host may become the first. So a restart never waits for a store, and no process
can read what a dead one has left in it.
"""

import os
from collections.abc import Mapping

from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.ids import WorkerId
from orch_runtime.api.agent import ForkClient, Host, ProcessGroup
from orch_runtime.api.host import ExitReport
from orch_torchrun.agent import environment
from orch_torchrun.process.orders import Order, StoreOrder

NAME = "store"
POLL_S = 0.02
FAILED_STARTS = 3  # consecutive failed starts after which the job fails


class Stores:
    """The stores that listen on `address`. With a fixed `port`, the spare starts only when the used one has exited."""

    def __init__(
        self, host: Host, fork_server: ForkClient | None, variables: Mapping[str, str], address: str, port: int
    ) -> None:
        self._host = host
        self._fork_server = fork_server
        self._variables = variables
        self._address = address
        self._fixed_port = port
        self.port = self.probe_port = 0  # of the spare, once it listens
        self._spare: ProcessGroup | None = None
        self._used: list[ProcessGroup] = []
        self._port_file: ExitReport | None = None
        self._failed_starts = 0

    def reconcile(self, now: float) -> float | None:
        """Start a spare if there is none, and return when to look for its port, if that is not known yet."""
        self._used = [group for group in self._used if group.busy]
        if self._spare is not None and not self._spare.busy:
            self._failed_starts += not self.port
            self._forget_spare()
            if self._failed_starts == FAILED_STARTS:
                self._fail()
        if self._spare is None and self._failed_starts < FAILED_STARTS and not (self._fixed_port and self._used):
            self._start()
        if self._port_file is None or self.port:
            return None
        if (written := self._port_file.read()).endswith(b"\n"):
            self.port, self.probe_port = map(int, written.split())
            self._failed_starts = 0
            return None
        return now + POLL_S

    def use_spare(self) -> None:
        """Stop offering the spare, because a generation uses it or may have used it."""
        if self._spare is not None:
            self._used.append(self._spare)
            self._forget_spare()

    def end_used(self) -> None:
        """Kill the stores that are not spare."""
        for group in self._used:
            group.kill()

    def close(self) -> None:
        """Kill all stores."""
        self.use_spare()
        self.end_used()

    def _start(self) -> None:
        host = self._host
        self._port_file = ExitReport()
        order = Order(store=StoreOrder(self._address, self._fixed_port, self._port_file.path, host.job.spec.ports))
        try:
            output = os.open(host.folder.log_of(NAME), os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        except OSError:
            output = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
        self._spare = ProcessGroup(
            host.spawner, self._fork_server, started=self._changed, exited=self._changed, failed=self._changed
        )
        self._spare.start(NAME, environment.PROCESS, environment.with_order(self._variables, NAME, order), output)

    def _changed(self, *_: object) -> None:
        self._host.supervisor.changed()

    def _forget_spare(self) -> None:
        if self._port_file is not None:
            self._port_file.close()
        self._spare = None
        self._port_file = None
        self.port = 0
        self.probe_port = 0

    def _fail(self) -> None:
        hint = "see its log"
        if self._fixed_port:
            hint = f"if port {self._fixed_port} is in use, give another --master-port"
        elif ports := self._host.job.spec.ports:
            hint = f"if no port of --ports {ports} is free, give a larger range"
        message = f"the store for torch.distributed cannot be started on {self._address}: {hint}"
        self._host.supervisor.failed(Failure(WorkerId(NAME), "exit", message, exit_code=2), own=True)
