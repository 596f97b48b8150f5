"""How many agents a job should have on other hosts: ``reconcile(wanted, agents) -> start, hand back``.

`orch run --on ENGINE` asks this again and again, and it is the only rule: where agents have too little room for the
workers that the job wants, the missing ones are started, and one that has run no worker for a while is handed back. So
a lost host, a preemption, a time limit and `orch scale` are one case.

An agent has room from the moment it is asked for. It loses that when the leader does not hear it any more, when it
leaves, or if it is not heard ARRIVE_S after its start. An engine may need minutes to find out that a host has vanished,
and nobody waits for that.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from orch_core.contracts.launch import AgentState
from orch_core.contracts.status import AgentProgress

ARRIVE_S = 90.0  # from the start of an agent until the leader hears it
SILENT_S = 2.0  # a new leader hears all agents within this time
IDLE_S = 30.0  # an agent without a worker is handed back after this time
FIRST_PAUSE_S, LONGEST_PAUSE_S = 2.0, 30.0  # between two tries, after some that came to nothing


@dataclass(frozen=True, slots=True)
class Hired:
    """An agent that the engine names, or that the leader hears. Times are seconds of one clock."""

    name: str
    since: float  # when the engine named it in its present state
    is_pending: bool = False  # it waits for a host
    is_ours: bool = True  # the engine names it: else somebody may have started it by hand
    heard_at: float | None = None  # by the leader, offering to run workers; None: never
    idle_since: float | None = None  # it is heard, and has no worker

    def is_here(self, now: float) -> bool:
        return self.heard_at is not None and now - self.heard_at < SILENT_S

    def is_coming(self, now: float) -> bool:
        return self.heard_at is None and (self.is_pending or now - self.since < ARRIVE_S)


@dataclass(frozen=True, slots=True)
class Wish:
    """What the engine should do."""

    start: int = 0
    hand_back: tuple[str, ...] = ()


def observe(
    before: Mapping[str, Hired], named: Mapping[str, AgentState], heard: Mapping[str, AgentProgress], now: float
) -> Mapping[str, Hired]:
    """All agents that there are now. `named`: by the engine. `heard`: by the leader."""
    return {name: _seen(name, before.get(name), named.get(name), heard.get(name), now) for name in {**named, **heard}}


def reconcile(wanted: int, room: int, agents: Sequence[Hired], now: float) -> Wish:
    """`wanted`: workers in all. `room`: workers of each agent."""
    coming = [agent for agent in agents if agent.is_coming(now)]
    spare = len(coming) + sum(agent.is_here(now) for agent in agents) - -(-wanted // room)
    if spare <= 0:
        return Wish(start=-spare)
    waiting = sorted((agent for agent in coming if agent.is_pending), key=lambda agent: -agent.since)
    idle = [agent for agent in agents if agent.idle_since is not None and now - agent.idle_since >= IDLE_S]
    return Wish(hand_back=tuple(agent.name for agent in (*waiting, *idle) if agent.is_ours)[:spare])


def pause_s(failures: int) -> float:
    """How long to wait before the next start, after so many in a row that came to nothing."""
    return min(FIRST_PAUSE_S * 2.0 ** min(failures - 1, 16), LONGEST_PAUSE_S) if failures else 0.0


def _seen(name: str, before: Hired | None, state: AgentState | None, heard: AgentProgress | None, now: float) -> Hired:
    is_pending = state is AgentState.PENDING
    if before is None or before.is_pending != is_pending:
        before = Hired(name, now, is_pending)
    if heard is None:
        return replace(before, is_ours=state is not None, idle_since=None)
    idle_since = None if heard.workers else now if before.idle_since is None else before.idle_since
    return replace(before, is_ours=state is not None, heard_at=now, idle_since=idle_since)
