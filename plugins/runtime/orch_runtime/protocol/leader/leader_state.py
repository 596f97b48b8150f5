"""The leader's in-memory state machine, which collects statuses and proposes the next cluster state, without I/O.

A loop in `coordinator/leader_loop.py` or in the simulator drives it. The loop posts status messages as they arrive, and
does the following in each iteration:

1. It calls :meth:`LeaderState.process_statuses`.
2. It calls :meth:`LeaderState.recall`, which rebuilds the cluster state if the Raft log was lost.
3. It applies user commands and calls :meth:`LeaderState.decide`. It skips this while :meth:`LeaderState.listens` says
   that the leader is still collecting copies of a lost state.

The loop commits one cluster state at a time, and calls :meth:`LeaderState.committed` after each commit.

**The leader's clock.** A leader that was itself stalled, by SIGSTOP or an overloaded host, must not conclude that
others have missed their heartbeats. So its clock advances by at most 100 ms per iteration. After a stall of any length,
the leader reads the waiting statuses long before a timeout expires.

**A new leader.** A thousand processes need several seconds to connect to a new leader. So the leader postpones
`Observed.leading_since`, the start of the first heartbeat timeout, as long as more members keep connecting. If the
timeout expires before any member has connected, it starts again when the first one does.

In a large job, a process waits LARGE_JOB_SILENCE_S seconds before it abandons an old leader that hangs. So there the
first timeout starts that many seconds after the first member has connected, or LARGE_JOB_GRACE_S seconds after a
majority has connected, whichever is earlier.
"""

from collections.abc import Callable, Collection
from dataclasses import fields, replace
from operator import attrgetter

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import AgentId, CoordinatorId, WorkerId, slot_and_incarnation
from orch_core.contracts.job import WORKERS_LIMIT
from orch_core.timeouts import slack_s
from orch_runtime.messages.status import AgentStatus, Phase, Progress, Status, WorkerStatus
from orch_runtime.protocol.leader import busy_members, full_disks, network_distance
from orch_runtime.protocol.leader.event_recorder import EventRecorder
from orch_runtime.protocol.leader.failure_detector import (
    LARGE_JOB_SILENCE_S,
    MISSED_S,
    SILENCE_S,
    Heard,
    Observed,
    hear,
)
from orch_runtime.protocol.leader.log_recovery import Memory
from orch_runtime.protocol.leader.next_cluster_state import NextClusterState
from orch_runtime.protocol.leader.slot_assignment import forgotten

CLOCK_STEP_S = 0.1  # the leader's clock advances by no more than this per wake-up
PENDING_S = 0.05  # the driver wakes up this often while `decide` waits for something
IDLE_S = 0.1
SHORTEST_S = 0.001
LARGE_JOB_GRACE_S = 5.0  # its clients leave a leader that is gone only when gRPC's keepalives time out
REPORTING_PROCESSES_LIMIT = (
    4 * WORKERS_LIMIT
)  # processes: each worker may have its own agent, and a predecessor that still reports

type Clock = Callable[[], float]
type Decide = Callable[[ClusterState, Observed, float, float], NextClusterState]

#: The fields that change while a job trains undisturbed. A change of any other field is news.
_ROUTINE = (
    *("sequence", "applied", "entered", "computing", "epoch", "cursor"),
    *("means", "samples_per_s", "steps_per_s", "pass_ms", "phases_ms", "profile"),
)
_NEWS_OF = {
    kind: attrgetter(*(field.name for field in fields(kind) if field.name not in _ROUTINE))
    for kind in (WorkerStatus, AgentStatus)
}


class LeaderClock:
    """A clock that counts only the seconds in which this process was running and able to receive statuses."""

    def __init__(self, clock: Clock) -> None:
        self.now = 0.0
        self._clock = clock
        self._last = clock()

    def wake(self) -> float:
        present = self._clock()
        self.now += min(max(present - self._last, 0.0), CLOCK_STEP_S)
        self._last = present
        return self.now


class LeaderState:
    """The state of one leader term: the statuses received, from which it computes the next cluster state.

    In all methods, `wall` is Unix time.
    """

    def __init__(self, clock: Clock, decide: Decide, *, alone: bool) -> None:
        """Create the state for a new term. `alone` is true if the job has no other coordinator."""
        self.alone = alone
        self.cluster_state: ClusterState | None = None  # the newest committed one
        self.workers: dict[WorkerId, Heard[WorkerStatus]] = {}
        self.agents: dict[AgentId, Heard[AgentStatus]] = {}
        self.observed = Observed(self.workers, self.agents)
        self.heard_at = 0.0  # when any status last arrived, on the leader's clock
        self._monotonic = clock
        self._clock = LeaderClock(clock)
        self._decide = decide
        self._memory = Memory(alone=alone)
        self._posted: dict[WorkerId | AgentId, Status] = {}
        self._again: float | None = None
        self._leading_since = 0.0
        self._recorder: EventRecorder  # created with the first committed state

    @property
    def now(self) -> float:
        """The current time on the leader's clock, which excludes stalls of this process."""
        return self._clock.now

    @property
    def slack_s(self) -> float:
        """The additional time that messages get because the job's hosts are far apart."""
        return 0.0 if self.cluster_state is None else slack_s(self.cluster_state.round_trip_s)

    @property
    def is_due(self) -> bool:
        """Whether a timeout has expired, so that the leader must run its rules even without a new status message."""
        return self._again is not None and self.now >= self._again

    @property
    def wait_s(self) -> float:
        """The number of seconds for which the leader's loop may sleep if no message arrives."""
        return IDLE_S if self._again is None else max(SHORTEST_S, min(PENDING_S, self._again - self.now))

    def is_news(self, status: Status) -> bool:
        """Return whether the leader must react to a status message at once.

        An ordinary heartbeat can wait, unless its sender is new or has missed a heartbeat.
        """
        known = self.workers.get(status.worker) if isinstance(status, WorkerStatus) else self.agents.get(status.agent)
        return known is None or self.now - known.at > MISSED_S or not is_routine(known.status, status)

    def post(self, status: Status) -> bool:
        """Queue a status, replacing any queued one of the same process.

        Return False if too many processes are queued.
        """
        sender = status.worker if isinstance(status, WorkerStatus) else status.agent
        if sender not in self._posted and len(self._posted) >= REPORTING_PROCESSES_LIMIT:
            return False
        self._posted[sender] = status
        return True

    def remind(self, client: str, cluster_state: ClusterState) -> None:
        """Record a copy of the cluster state that a worker or agent has sent because this leader does not know it.

        If the leader has lost its Raft log, it rebuilds the state from these copies. `client` names the sender.
        """
        assert self.cluster_state is not None
        self._memory.hear(client, cluster_state, self.cluster_state, self.now)

    def process_statuses(
        self, unheard: Collection[CoordinatorId] = (), refused: Collection[CoordinatorId] = ()
    ) -> bool:
        """Advance the leader's clock, and process the queued status messages.

        Return whether they may have changed the progress that users see. An agent's mere heartbeat does not.

        `unheard` lists the coordinators that do not answer, and `refused` those that have lost their Raft log.
        """
        now = self._clock.wake()
        posted = self._posted
        has_new_status = False
        self._posted = {}
        if posted:
            self.heard_at = now
        view = None if self.cluster_state is None else self.cluster_state.view
        if view is not None and (arriving := view.worker_set.intersection(posted.keys() - self.workers.keys())):
            self._extend_first_period(len(view.worker_set & self.workers.keys()), len(arriving), len(view.members))
        for status in posted.values():
            if isinstance(status, WorkerStatus):
                if (worker := hear(self.workers.get(status.worker), status, now)) is not None:
                    self.workers[status.worker] = worker
                    has_new_status = True
            elif (agent := hear(self.agents.get(status.agent), status, now)) is not None:
                has_new_status |= self.is_news(status)
                self.agents[status.agent] = agent
        self.observed = Observed(
            self.workers, self.agents, self._leading_since, frozenset(unheard), frozenset(refused), self.slack_s
        )
        return has_new_status

    def _extend_first_period(self, reported: int, arriving: int, members: int) -> None:
        """Postpone the heartbeat timeouts after an election, while members are still connecting to the new leader.

        Otherwise, members that are merely slow to find the new leader would be removed.
        """
        assert self.cluster_state is not None
        now = self.now
        is_large = self.cluster_state.is_large
        silence_s = SILENCE_S + self.slack_s
        if not reported and (is_large or now >= self._leading_since + silence_s):
            self._leading_since = now + LARGE_JOB_SILENCE_S * is_large  # the others may still be with the old leader
        if is_large and reported <= members // 2 < reported + arriving:
            self._leading_since = min(self._leading_since, now + LARGE_JOB_GRACE_S)
        if now < self._leading_since + silence_s:
            self._leading_since = max(self._leading_since, now + MISSED_S - silence_s)

    def recall(self, wall: float, name: str) -> ClusterState | None:
        """Rebuild the cluster state from the workers' and agents' copies if the only coordinator has lost its log.

        Returns None if there is nothing to rebuild yet.
        """
        assert self.cluster_state is not None
        return self._memory.recall(self.cluster_state, self.observed, self.now, wall, name)

    def listens(self) -> bool:
        """Return whether the leader must postpone all decisions, because it may have lost its Raft log.

        Workers and agents first get time to send their copies of the cluster state, which may be newer.
        """
        assert self.cluster_state is not None
        self._again = self.now
        return self._memory.listens(self.cluster_state, self.observed, self.now)

    def decide(self, wall: float) -> ClusterState | None:
        """Return the next cluster state to commit, or None if nothing has to change."""
        assert self.cluster_state is not None
        decision = self._decide(self.cluster_state, self.observed, self.now, wall)
        self._again = decision.look_again_at
        new = decision.cluster_state or full_disks.noted(self.cluster_state, self.observed, wall)
        new = new or network_distance.noted(self.cluster_state, self.observed, self.now)
        new = new or busy_members.noted(self.cluster_state, self.observed, self.now)
        recorded = self.recorded(new or self.cluster_state, wall)
        return None if recorded is self.cluster_state else recorded

    def recorded(self, new: ClusterState, wall: float) -> ClusterState:
        """Complete the event history of the proposed cluster state `new`. The caller must commit the result.

        This adds events such as pauses and recoveries, and gives each new event its step and host.
        """
        assert self.cluster_state is not None
        return self._recorder.record(self.cluster_state, new, self.observed, self.now, wall)

    def timed(self, progress: Progress, leader: str, wall: float) -> Progress:
        """Return `progress`, the report that users see, with the time of the last training step added.

        This also adds the newest signal with which a scheduler has warned any agent, for example of a time limit. All
        agents read it from the report and forward it to their workers.

        Call this at least twice a second, because it measures time by sampling the workers' step counts.
        """
        assert self.cluster_state is not None
        self._recorder.awake(leader, self._monotonic(), wall)
        warning = max(
            filter(None, (received.status.warning for received in self.observed.agents.values())), default=None
        )
        return self._recorder.timed(replace(progress, warning=warning), self.cluster_state, wall)

    def committed(self, cluster_state: ClusterState) -> None:
        """Adopt a committed cluster state, and drop the statuses of processes that are gone for good."""
        if self.cluster_state is None and cluster_state.is_large:
            self._leading_since = LARGE_JOB_GRACE_S
        if self.cluster_state is None or self.cluster_state.lineage != cluster_state.lineage:  # as after `recall`
            self._recorder = EventRecorder(cluster_state)
        self.cluster_state = cluster_state
        view = cluster_state.view
        present = {p.worker for p in cluster_state.places} | {
            *cluster_state.formed_members,
            *(view.workers if view else ()),
        }
        known = {p.id for p in cluster_state.places}
        for worker in [w for w in self.workers if w not in present and slot_and_incarnation(w)[0] in known]:
            del self.workers[worker]
        for agent in forgotten(cluster_state, self.observed, self.now):
            del self.agents[agent]
        self.observed = replace(self.observed)  # a new instance, which has no cached indexes


def is_routine(previous: Status, status: Status) -> bool:
    """Return whether the message `status` is an ordinary heartbeat, to which the leader need not react at once.

    `previous` is the preceding message from the same process. The two may differ only in normal training progress.

    Running the leader's rules takes CPU time from the workers on the same host. So the leader records a routine status
    at once, but acts on it only at the next periodic run of its rules. That can briefly delay a decision, such as the
    choice of the last step after a member has called ``run.stop()``.
    """
    if isinstance(status, WorkerStatus) and status.phase is not Phase.TRAINING:
        return False
    news_of = _NEWS_OF[type(status)]
    return bool(news_of(previous) == news_of(status))
