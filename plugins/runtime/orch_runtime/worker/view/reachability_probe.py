"""A reachability test that a joiner runs against the other workers.

If the joiner could not reach its neighbours in the next view, that view would break. So its status lists the workers
that have answered. A probe sends a greeting and gets one byte back, which tests both directions and the peer's control
thread. It is repeated until the worker is a member.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId
from orch_core.network import links

PROBE_S = 0.25  # between two probes of one worker
PATIENCE_S = 0.5  # for the kernel's answer
SLOW_ANSWER_S = 5.0  # for the worker's own, which an overloaded host delays
ANSWER = b"\x06"

logger = logging.getLogger(__name__)


class ReachabilityProbe:
    """A task in the control thread's loop that repeatedly tests which workers can be reached.

    :meth:`aim` sets the targets. `reached` holds those that answered their last probe, and `changed` is called when
    that set changes.
    """

    def __init__(self, greeting: bytes, changed: Callable[[], None], tls_token: str = "") -> None:
        self.reached: frozenset[WorkerId] = frozenset()
        self._greeting = greeting
        self._changed = changed
        self._tls_token = tls_token
        self._targets: dict[WorkerId, str] = {}
        self._aimed = asyncio.Event()

    def aim(self, targets: Mapping[WorkerId, str]) -> None:
        """Set the workers to probe, each with its host:port. An empty mapping pauses the probing."""
        if targets != self._targets:
            self._targets = dict(targets)
            self._aimed.set()

    async def run(self) -> None:
        """Probe each target repeatedly, and independently of the others, until the task is cancelled."""
        running: dict[tuple[WorkerId, str], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._aimed.clear()
                for target in running.keys() - self._targets.items():
                    running.pop(target).cancel()
                for target in self._targets.items() - running.keys():
                    running[target] = tasks.create_task(self._repeat(*target), name=f"probe {target[0]}")
                self._report(self.reached.intersection(self._targets))
                await self._aimed.wait()

    async def _repeat(self, worker: WorkerId, address: str) -> None:
        while True:
            has_answered = await self._ask(worker, address)
            self._report(self.reached | {worker} if has_answered else self.reached - {worker})
            await asyncio.sleep(PROBE_S)

    def _report(self, found: frozenset[WorkerId]) -> None:
        if found != self.reached:
            self.reached = found
            logger.info("event=reached workers=%s", ",".join(sorted(found)) or "nobody")
            self._changed()

    async def _ask(self, worker: WorkerId, address: str) -> bool:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(SLOW_ANSWER_S):
                with await links.dial(address, PATIENCE_S, self._tls_token, spares_host=True) as sock:
                    await loop.sock_sendall(sock, self._greeting)
                    return await loop.sock_recv(sock, len(ANSWER)) == ANSWER
        except (OSError, ConfigurationError) as error:
            logger.debug("event=unreached worker=%s cause=%r", worker, str(error) or type(error).__name__)
            return False
