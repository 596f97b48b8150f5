"""The health check: a user-supplied command that must succeed on a host before its agent starts workers."""

import logging
import os
from collections.abc import Callable, Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent.device_reports import timeout_s
from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.agent.spawn.process import Child, Spawner
from orch_runtime.local import known_secrets
from orch_runtime.local.shared_memory import memory_file
from orch_runtime.protocol.exit_codes import how_it_ended

VARIABLE = "ORCH_HEALTH_CHECK"
TIMEOUT = "ORCH_HEALTH_CHECK_TIMEOUT"
TIMEOUT_S = 300.0
RETRY_S = 30.0
TAIL_BYTES = 4096

logger = logging.getLogger(__name__)


class HealthCheck:
    """The component of an agent that repeats the user's health check command until it succeeds on this host.

    Use it only on the agent's event loop. `command` is a shell command, or "" if there is no check. The constructor
    raises ConfigurationError if `environment` sets a timeout for the check that is not a positive number.
    """

    def __init__(
        self, command: str, environment: Mapping[str, str], spawner: Spawner, changed: Callable[[], None]
    ) -> None:
        self.result: str | None = None if command else ""  # see `AgentStatus.health`
        self._command = command
        self._environment = environment
        self._spawner = spawner
        self._changed = changed
        self._timeout_s = timeout_s(environment, TIMEOUT, TIMEOUT_S)
        self._child: Child | None = None  # until it is reaped
        self._output: int | None = None  # in memory, because a full disk is one of the things to find
        self._due = float("-inf")  # the deadline of a run, or the start of the next one

    def reconcile(self, now: float) -> None:
        """Start the health check command if it is due, record its result if it has exited, or kill it on timeout.

        Call this regularly, and also whenever this object has called the `changed` callback given to its constructor.
        """
        child = self._child
        if self._output is not None and child is not None and not child.alive:
            self._end("" if child.exit_code == 0 else how_it_ended(child.exit_code), now)
        elif self._output is not None and now >= self._due:
            self._end(f"did not finish within {self._timeout_s:g} s", now)
        elif self.result != "" and now >= self._due and (child is None or not child.alive):
            self._start(now)

    def close(self) -> None:
        """Kill the running health check, and the processes that it has started."""
        if self._child is not None:
            self._child.kill()
        if self._output is not None:
            os.close(self._output)
            self._output = None

    def _start(self, now: float) -> None:
        try:
            self._output = memory_file("orch-health-check")
            program = ("/bin/sh", "-c", self._command)
            self._child = self._spawner.spawn("the health check", program, self._environment, self._output)
        except (OSError, ConfigurationError) as error:
            self._end(f"could not be started ({error})", now)
            return
        self._child.watch(self._exited)
        self._due = now + self._timeout_s

    def _exited(self, child: Child) -> None:
        self._spawner.forget(child)
        self._changed()

    def _end(self, problem: str, now: float) -> None:
        """Record the result of one health check, which has passed if `problem` is empty."""
        tail = ""
        if self._output is not None:
            start = max(0, os.fstat(self._output).st_size - TAIL_BYTES)
            tail = os.pread(self._output, TAIL_BYTES, start).decode(errors="replace").strip()
            tail = known_secrets.redact(tail)
        self.close()
        logger.info("event=health-check problem=%r output=%r", problem, tail)
        last_line = clean(tail.rpartition("\n")[2])[:200]
        self.result = problem and f"the health check {problem}" + (f": {last_line}" if last_line else "")
        self._due = now + RETRY_S
