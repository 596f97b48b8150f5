"""The probes by which an agent finds out whether the job's processes still run on a host whose agent is silent.

Each store sends one byte to whoever connects to its probe port. A kernel accepts connections for a frozen process too,
so only that byte counts as an answer. `leader.silence` draws the conclusions.
"""

import asyncio
import contextlib
import math
import time

from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId
from orch_core.network import links
from orch_torchrun.state import Generation, Member

PROBERS = 3  # the first members that are not silent; those that have completed the script come last
TIMEOUT_S = 2.0
PAUSE_S = 0.5


class Probes:
    """The probes of the agent `own`. An answer is valid for `valid_s`, so that one lost probe changes nothing."""

    def __init__(self, own: AgentId, valid_s: float) -> None:
        self._own = own
        self._valid_s = valid_s
        self._tasks: dict[Member, asyncio.Task[None]] = {}
        self._answered_at: dict[Member, float] = {}  # monotonic time
        self._refusing: set[Member] = set()

    @property
    def answering(self) -> tuple[AgentId, ...]:
        """The silent members whose stores have answered recently."""
        since = time.monotonic() - self._valid_s
        return tuple(one.agent for one in self._tasks if self._answered_at.get(one, -math.inf) >= since)

    @property
    def refusing(self) -> tuple[AgentId, ...]:
        """The silent members whose hosts have refused the newest probe."""
        return tuple(one.agent for one in self._tasks if one in self._refusing)

    def follow(self, generation: Generation | None) -> None:
        """Probe the silent members of a running generation, and no others. None ends all probes."""
        wanted: list[Member] = []
        if generation is not None and generation.silent and generation.ending is None:
            members = (*generation.needed, *(one for one in generation.members if one.agent in generation.completed))
            probers = [one.agent for one in members if one.agent not in generation.silent][:PROBERS]
            silent = [one for one in generation.members if one.agent in generation.silent and one.probe_port]
            wanted = silent if self._own in probers else []
        for member in self._tasks.keys() - wanted:
            self._tasks.pop(member).cancel()
            self._answered_at.pop(member, None)
            self._refusing.discard(member)
        for member in wanted - self._tasks.keys():
            self._tasks[member] = asyncio.create_task(self._watch(member), name="probe-host")

    async def _watch(self, member: Member) -> None:
        while True:
            try:
                if await _answers(joined(member.address, member.probe_port)):
                    self._answered_at[member] = time.monotonic()
                self._refusing.discard(member)
            except ConnectionRefusedError:
                self._answered_at.pop(member, None)
                self._refusing.add(member)
            await asyncio.sleep(PAUSE_S)


async def _answers(address: str) -> bool:
    """Return whether a process answers at an address. Raises ConnectionRefusedError if none listens there."""
    try:
        with contextlib.closing(await links.dial_directly(address, TIMEOUT_S)) as connection:
            async with asyncio.timeout(TIMEOUT_S):
                return bool(await asyncio.get_running_loop().sock_recv(connection, 1))
    except ConnectionRefusedError:
        raise
    except OSError, ConfigurationError:
        return False
