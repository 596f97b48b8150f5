"""The rule for how many agents `orch run --on` starts or releases on other hosts.

The caller runs :func:`reconcile` repeatedly. If the agents lack capacity for the wanted workers, more are started, and
a surplus agent that has been idle for a while is released. This one rule covers lost hosts, preemption, time limits and
`orch scale`.

An agent's capacity counts from the moment at which the agent is requested. It stops counting when the agent leaves,
stops reporting to the leader, or fails to report within ARRIVE_S seconds of its start. The rule does not wait for the
launcher (such as Slurm) to confirm that a host has vanished, because that can take minutes.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.launch import AgentState
from orch_runtime.messages.status import AgentProgress

ARRIVE_S = 90.0  # the time allowed from an agent's start to its first report
LATE_S = 20.0  # a running agent that has never reported is named to the user after this time
SILENT_S = 2.0  # all agents report to a new leader within this time
IDLE_S = 30.0  # an agent without workers is released after this time
ORPHAN_S = 60.0  # an agent that the backend lists, but that has not reported for this long, is stopped
# the backoff after failed starts
FIRST_PAUSE_S = 2.0
LONGEST_PAUSE_S = 30.0


@dataclass(frozen=True, slots=True)
class AgentRecord:
    """The record of one agent that the launcher (such as Slurm) lists or that reports to the leader.

    Times are seconds.
    """

    name: str
    since: float  # when the backend first listed it in its current state
    is_pending: bool = False  # it waits for a host
    is_ours: bool = True  # the backend lists it; if not, it may have been started by hand
    heard_at: float | None = None  # when it last offered workers to the leader; None: never
    idle_since: float | None = None  # since when it has been reporting without any workers
    machine: str = ""  # see `AgentStatus`; empty until it has reported

    def is_here(self, now: float) -> bool:
        return self.heard_at is not None and now - self.heard_at < SILENT_S

    def is_coming(self, now: float) -> bool:
        return self.heard_at is None and (self.is_pending or now - self.since < ARRIVE_S)

    def is_late(self, now: float) -> bool:
        """Return whether the agent has a host, but has taken unusually long to reach the leader."""
        return self.heard_at is None and not self.is_pending and now - self.since >= LATE_S


@dataclass(frozen=True, slots=True)
class FleetRequest:
    """A request to the launcher, such as Slurm or ssh: how many agents to start, and which ones to release."""

    start: int = 0
    hand_back: tuple[str, ...] = ()


def observe(
    before: Mapping[str, AgentRecord],
    named: Mapping[str, AgentState],
    progress: Mapping[str, AgentProgress],
    now: float,
) -> Mapping[str, AgentRecord]:
    """Return an up-to-date record of each of the job's agents, by name.

    `before` holds the previous records. `named` holds the agents that the launcher (such as Slurm) lists, and
    `progress` holds the agents that report to the leader.
    """
    return {
        name: _updated_record(name, before.get(name), named.get(name), progress.get(name), now)
        for name in {**named, **progress}
    }


def orphans(agents: Iterable[AgentRecord], in_use: Collection[str], now: float) -> list[str]:
    """Return the agents that still occupy a host although they have permanently lost contact with the job.

    The agents in `in_use` are never returned. Their workers may still be training, for example behind a network
    partition.
    """
    silent = [(agent, agent.since + ARRIVE_S if agent.heard_at is None else agent.heard_at) for agent in agents]
    lost = [agent for agent, since in silent if agent.is_ours and not agent.is_pending and now - since >= ORPHAN_S]
    return [agent.name for agent in lost if agent.name not in in_use]


def last_holders(cluster_state: ClusterState, connected: Collection[str]) -> set[str]:
    """Return the disconnected agents whose hosts may have the only copies of the job's checkpoint.

    These are the agents whose workers are members and hold the training state. The result is empty if one of these
    agents is in `connected`, if there is no checkpoint, or if the job is ending.

    Such an agent should be restarted on its host before its workers are declared dead. Otherwise the workers' slots
    would move to hosts that may lack the checkpoint.
    """
    holders = {*cluster_state.living_members}.intersection(cluster_state.formed_members)
    hosts = {slot.host for slot in cluster_state.places if slot.worker in holders}
    resumes = bool(cluster_state.checkpoints) and not cluster_state.is_ending
    return hosts if resumes and hosts.isdisjoint(connected) else set()


def reconcile(wanted: int, room: int, agents: Sequence[AgentRecord], now: float, spares: int = 0) -> FleetRequest:
    """Decide how many agents to start, or which to release, so that the job has capacity for all its workers.

    `wanted` is the number of workers, and `room` is the number that one agent can run. `spares` is the number of extra
    agents to keep in reserve.
    """
    coming = [agent for agent in agents if agent.is_coming(now)]
    spare = len(coming) + sum(agent.is_here(now) for agent in agents) - needed_agents(wanted, room) - spares
    if spare <= 0:
        return FleetRequest(start=-spare)
    waiting = sorted((agent for agent in coming if agent.is_pending), key=lambda agent: -agent.since)
    idle = [agent for agent in agents if agent.idle_since is not None and now - agent.idle_since >= IDLE_S]
    return FleetRequest(hand_back=tuple(agent.name for agent in (*waiting, *idle) if agent.is_ours)[:spare])


def to_replace(agents: Iterable[AgentRecord], set_aside: Collection[str], limit: int, now: float) -> list[AgentRecord]:
    """Return the agents that need a replacement because their machines are excluded from the job as faulty.

    `set_aside` names those machines. At most `limit` agents are returned, because the launcher (such as Slurm) may keep
    putting the replacements on the same faulty machine.
    """
    return [agent for agent in agents if agent.machine in set_aside and agent.is_here(now)][:limit]


def first_to_start(count: int, needed: int, agents: Sequence[AgentRecord], now: float) -> tuple[int, bool]:
    """Return how many of `count` missing hosts to request now, and whether they must be allocated together.

    The job cannot train with fewer than `needed` hosts. If it is at least two hosts short of that minimum, it requests
    only enough hosts to reach the minimum, in one allocation. Any further host would sit idle, and might take a machine
    that this allocation needs. Otherwise all `count` hosts are requested separately.
    """
    present = [agent for agent in agents if agent.is_here(now) or agent.is_coming(now)]
    if needed - sum(agent.is_here(now) or not agent.is_pending for agent in present) < 2:
        return count, False
    count = min(count, max(0, needed - len(present)))
    return count, count > 1


def allowed_starts(cluster_state: ClusterState, room: int, requested: int) -> int | None:
    """Return how many more agents the job may request under `--max-resubmits`, or None if there is no limit.

    With `--max-resubmits N`, the job may replace N times as many hosts as it needs. The first host for a slot and the
    initial spare hosts do not count as replacements.

    `room` is the number of workers per agent. `requested` is the number of requested agents that have not arrived yet
    or have just failed to start. It is subtracted from the result.
    """
    if (limit := cluster_state.job.max_resubmits) is None:
        return None
    slots = cluster_state.wanted_slots
    cluster = cluster_state.job.cluster
    replaced = cluster_state.replaced_hosts
    first = needed_agents(sum(slot not in cluster_state.assignment_of for slot in slots), room)
    first += 0 if replaced or cluster is None else cluster.spares
    return max(0, first + max(0, limit * needed_agents(len(slots), room) - replaced) - requested)


def needed_agents(min_workers: int, room: int) -> int:
    """Return the number of agents without which a job cannot train, with `room` workers per agent."""
    return -(-min_workers // room)


def with_lost_room(wanted: int, agents: Iterable[AgentProgress]) -> int:
    """Return the number of workers for which to request hosts, allowing for failed devices.

    This is `wanted` plus the number of workers that `agents` can no longer run. It is at most twice `wanted`, so that
    the job does not request hosts forever if the devices fail on every new host too.
    """
    return wanted + min(wanted, sum(agent.lost_room for agent in agents))


def pause_s(failures: int) -> float:
    """Return the seconds to wait before starting agents again after `failures` consecutive failed starts."""
    return min(FIRST_PAUSE_S * 2.0 ** min(failures - 1, 16), LONGEST_PAUSE_S) if failures else 0.0


def _updated_record(
    name: str, before: AgentRecord | None, state: AgentState | None, progress: AgentProgress | None, now: float
) -> AgentRecord:
    is_pending = state is AgentState.PENDING
    if before is None or before.is_pending != is_pending:
        before = AgentRecord(name, now, is_pending)
    if progress is None:
        return replace(before, is_ours=state is not None, idle_since=None)
    idle_since = None if progress.workers else now if before.idle_since is None else before.idle_since
    return replace(before, is_ours=state is not None, heard_at=now, idle_since=idle_since, machine=progress.machine)
