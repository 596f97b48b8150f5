"""The placement of coordinators on the hosts of a job that `orch run --on` has submitted.

The cluster state lists the coordinators that should run, each with its agent. The consensus backend knows which of them
vote. The leader reconciles both with the agents that report, one change at a time:

* A coordinator is *lost* if it has not answered for LOST_S, has lost its log, or belongs to an agent that is leaving.
  It is removed from the group first, and from the cluster state afterwards, so that its agent never ends a voter.
* A new coordinator is listed first, so that its agent starts it. It then becomes a learner, and a voter once it has
  caught up. It gets a new id, and a machine that has no other coordinator.
* The group has the largest odd size that the job's machines allow. Two voters would stop with the loss of either one,
  whereas a single voter survives the loss of the other machine.
* The leader never removes itself. If its agent is leaving, it transfers leadership as soon as another voter can take
  it, so the last coordinator of a job whose hosts all leave is the leader.

All times are seconds on the judge's clock.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from orch_core.contracts.address import host_of
from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.consensus import ConsensusStatus
from orch_core.contracts.ids import SUBMITTER, AgentId, CoordinatorId
from orch_core.contracts.status import AgentStatus
from orch_core.protocol.leader.failure_detector import STALE_S, Observed

LOST_S = 3.0  # a coordinator that crashes is restarted within this time
CATCH_UP_S = 20.0  # for a new coordinator to start and to receive the log
SURPLUS_S = 3.0  # all agents report to a new leader within this time, so the group does not shrink earlier
AVOID_S = 60.0  # a host on which a coordinator has failed gets none for this long; doubles each time


class Verb(Enum):
    """An operation of :class:`orch_core.contracts.consensus.ReplicaMembership`."""

    ADD_LEARNER = auto()
    PROMOTE = auto()
    REMOVE = auto()
    TRANSFER = auto()


@dataclass(frozen=True, slots=True)
class GroupChange:
    """A request to the consensus backend, which may refuse it. `event` describes it once it has succeeded."""

    verb: Verb
    replica: Replica
    event: str = ""


class Placement:
    """The state with which the leader of one term decides where coordinators run."""

    def __init__(self, wanted: int) -> None:
        """Prepare to keep `wanted` coordinators, which is an odd number."""
        self._wanted = wanted
        self._unlisted: set[CoordinatorId] = set()  # listed by this leader, and not yet added to the group
        self._unheard_since: Mapping[CoordinatorId, float] = {}
        self._learning_since: Mapping[CoordinatorId, float] = {}
        self._surplus_since: float | None = None
        self._avoided: dict[AgentId, tuple[float, float]] = {}  # agent -> (until when, for how long)

    def changes(
        self, cluster_state: ClusterState, group: ConsensusStatus, observed: Observed, now: float
    ) -> Iterator[GroupChange | ClusterState]:
        """Yield the changes that are due, most urgent first: requests to the backend, or a cluster state to commit.

        The caller carries out the first one that the backend accepts, and then asks again.
        """
        replicas, members = cluster_state.coordinators, {*group.voters, *group.learners}
        self._unlisted -= members
        self._unheard_since = {one: self._unheard_since.get(one, now) for one in group.unheard}
        self._learning_since = {one: self._learning_since.get(one, now) for one in group.learners}
        for replica in replicas:
            if replica.id in self._unlisted:
                yield GroupChange(Verb.ADD_LEARNER, replica)
            elif replica.id not in members:  # an earlier leader has removed it, or did not get to add it
                yield without(cluster_state, replica)

        lost = {one.id: why for one in replicas if (why := self._why_lost(one, group, observed, now))}
        healthy = [one for one in replicas if one.id not in lost]
        voters = [one for one in healthy if one.id in group.voters]
        for replica in replicas:
            if replica.id in lost and replica.id != group.id:
                self._avoid(replica.agent, observed, now)
                yield _removal(replica, lost[replica.id])
        if group.id in lost:
            yield from (GroupChange(Verb.TRANSFER, one) for one in voters if one.id not in group.unheard)

        free = self._free_agents(healthy, replicas, observed, now)
        size = max(1, min(self._wanted, (len(healthy) + len(free) - 1) | 1))
        if len(healthy) < size and free and not cluster_state.is_ending:
            yield self._listed(cluster_state, free[: size - len(healthy)])
        for replica in healthy if len(voters) < size else ():
            if replica.id in group.learners:
                yield GroupChange(Verb.PROMOTE, replica, f"coordinator {replica.id} now runs on {replica.host}")

        if len(healthy) <= size or cluster_state.is_ending:
            self._surplus_since = None
        elif self._surplus_since is None:
            self._surplus_since = now
        elif now - self._surplus_since >= SURPLUS_S:
            surplus = min((one for one in healthy if one.id != group.id), key=lambda one: one.id in group.voters)
            yield _removal(surplus, f"the job has only {len(healthy) + len(free)} hosts left, and needs an odd number")

    def _why_lost(self, replica: Replica, group: ConsensusStatus, observed: Observed, now: float) -> str:
        """Return why a coordinator has to be replaced, or "" if it does not."""
        agent = observed.agents.get(replica.agent)
        if agent is not None and agent.status.leaving:
            return "its host is leaving"
        if replica.id in group.refused:
            return "it has lost its log"
        if replica.id in self._learning_since:
            is_late = now - self._learning_since[replica.id] >= CATCH_UP_S
            is_silent = agent is None or now - agent.at >= LOST_S
            is_failed = is_late or (is_silent and now - self._learning_since[replica.id] >= LOST_S)
            return f"it does not answer at {replica.peer_address}" if is_failed else ""
        return "it does not answer" if now - self._unheard_since.get(replica.id, now) >= LOST_S else ""

    def _avoid(self, agent: AgentId, observed: Observed, now: float) -> None:
        """Keep coordinators off an agent that reports although its coordinator has failed, as behind a firewall."""
        until, for_s = self._avoided.get(agent, (0.0, AVOID_S / 2))
        heard = observed.agents.get(agent)
        if heard is None or now - heard.at > STALE_S or now < until:
            return
        if heard.back_at is None or now - heard.back_at > CATCH_UP_S:  # otherwise the whole host was away
            self._avoided[agent] = (now + 2 * for_s, 2 * for_s)

    def _free_agents(
        self, healthy: Sequence[Replica], replicas: Sequence[Replica], observed: Observed, now: float
    ) -> Sequence[AgentStatus]:
        """Return one agent for each machine that could run a new coordinator. The submitting host comes last."""
        taken, busy = {host_of(one.address) for one in healthy}, {one.agent for one in replicas}
        free = []
        for agent, heard in sorted(observed.agents.items(), key=lambda item: (item[0] == SUBMITTER, item[0])):
            status = heard.status
            if status.ports is None or status.leaving or agent in busy or now - heard.at > LOST_S:
                continue
            if host_of(status.ports[0]) not in taken and now >= self._avoided.get(agent, (0.0, 0.0))[0]:
                taken.add(host_of(status.ports[0]))
                free.append(status)
        return free

    def _listed(self, cluster_state: ClusterState, agents: Sequence[AgentStatus]) -> ClusterState:
        """Return the cluster state with a new coordinator for each of the agents."""
        new = [
            Replica(CoordinatorId(f"c{number}"), status.agent, status.host, *status.ports)
            for number, status in enumerate(agents, cluster_state.coordinators_total)
            if status.ports is not None
        ]
        self._unlisted |= {one.id for one in new}
        return replace(
            cluster_state,
            coordinators=(*cluster_state.coordinators, *new),
            coordinators_total=cluster_state.coordinators_total + len(new),
        )


def without(cluster_state: ClusterState, replica: Replica) -> ClusterState:
    """Return the cluster state without a coordinator that is no member of the group, so that its agent ends it."""
    return replace(cluster_state, coordinators=tuple(one for one in cluster_state.coordinators if one != replica))


def _removal(replica: Replica, why: str) -> GroupChange:
    return GroupChange(Verb.REMOVE, replica, f"coordinator {replica.id} on {replica.host} is removed: {why}")
