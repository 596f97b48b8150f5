"""What a leader has heard, and which document follows from that; without I/O.

Its driver (`coordinator/leader_loop.py`, and the simulator) posts what arrives, calls :meth:`Judge.hear` whenever it wakes up,
and then asks for the next document: first :meth:`Judge.recall`, and if the judge does not only listen, commands and
:meth:`Judge.decide`. One commit is in flight at a time. After it the driver calls :meth:`Judge.committed`.

The judge's clock
    A leader that was stalled itself (SIGSTOP, a starved host) must not take the others for silent. So the clock by
    which `decide` judges advances at most 100 ms each time the driver wakes up. After a stall of any length, the
    statuses of all processes wait in the sockets, and are read long before the clock has caught up.
"""

from collections.abc import Callable, Collection
from typing import TypeAlias

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import AgentId, CoordinatorId, WorkerId, slot_and_incarnation
from orch_core.contracts.status import AgentStatus, Status, WorkerStatus
from orch_core.protocol.leader.decision import NextDocument
from orch_core.protocol.leader.failure_detector import Heard, Observed, hear
from orch_core.protocol.leader.log_recovery import Memory
from orch_core.protocol.leader.slot_assignment import forgotten

JUDGE_LIMIT_S = 0.1  # the judge's clock advances by no more than this per wake-up
PENDING_S = 0.05  # the driver wakes up this often while `decide` waits for something
IDLE_S = 0.1
SHORTEST_S = 0.001
HEARD_LIMIT = 1024  # processes

Clock: TypeAlias = Callable[[], float]
Decide: TypeAlias = Callable[[ClusterState, Observed, float, float], NextDocument]


class JudgeClock:
    """Seconds for which this process was running, and so able to receive statuses."""

    def __init__(self, clock: Clock) -> None:
        self.now = 0.0
        self._clock = clock
        self._last = clock()

    def wake(self) -> float:
        present = self._clock()
        self.now += min(max(present - self._last, 0.0), JUDGE_LIMIT_S)
        self._last = present
        return self.now


class Judge:
    """Of one leadership: everything that was heard ends with it. `wall` is Unix time."""

    def __init__(self, clock: Clock, decide: Decide, *, alone: bool) -> None:
        """`alone`: there is no other coordinator."""
        self.alone = alone
        self.cluster_state: ClusterState | None = None  # the newest one that is committed
        self.workers: dict[WorkerId, Heard[WorkerStatus]] = {}
        self.agents: dict[AgentId, Heard[AgentStatus]] = {}
        self.observed = Observed(self.workers, self.agents)
        self.heard_at = 0.0  # anybody, by the judge's clock
        self._clock = JudgeClock(clock)
        self._decide = decide
        self._memory = Memory(alone=alone)
        self._posted: dict[WorkerId | AgentId, Status] = {}
        self._again: float | None = None

    @property
    def now(self) -> float:
        """The judge's clock."""
        return self._clock.now

    @property
    def is_due(self) -> bool:
        """The time has come at which `decide` wanted to look again. Unless something is heard, it has nothing to say
        before that."""
        return self._again is not None and self.now >= self._again

    @property
    def wait_s(self) -> float:
        """After this time the driver wakes up even if nothing arrives."""
        return IDLE_S if self._again is None else max(SHORTEST_S, min(PENDING_S, self._again - self.now))

    def post(self, status: Status) -> bool:
        """A status has arrived. Only the newest one of each process counts. False: too many processes report."""
        sender = status.worker if isinstance(status, WorkerStatus) else status.agent
        if sender not in self._posted and len(self._posted) >= HEARD_LIMIT:
            return False
        self._posted[sender] = status
        return True

    def remind(self, client: str, cluster_state: ClusterState) -> None:
        """A client has a document that this leader does not know."""
        assert self.cluster_state is not None
        self._memory.hear(client, cluster_state, self.cluster_state, self.now)

    def hear(self, unheard: Collection[CoordinatorId] = (), refused: Collection[CoordinatorId] = ()) -> bool:
        """Wake up, and take in what was posted. Whether it says anything new. The arguments: see `Observed`."""
        now, posted, news = self._clock.wake(), self._posted, False
        self._posted = {}
        if posted:
            self.heard_at = now
        for status in posted.values():
            if isinstance(status, WorkerStatus):
                if (worker := hear(self.workers.get(status.worker), status, now)) is not None:
                    self.workers[status.worker], news = worker, True
            elif (agent := hear(self.agents.get(status.agent), status, now)) is not None:
                self.agents[status.agent], news = agent, True
        self.observed = Observed(self.workers, self.agents, unheard=frozenset(unheard), refused=frozenset(refused))
        return news

    def recall(self, wall: float, name: str) -> ClusterState | None:
        """The next document if the log of the only coordinator was lost: from what the clients know."""
        assert self.cluster_state is not None
        return self._memory.recall(self.cluster_state, self.observed, self.now, wall, name)

    def listens(self) -> bool:
        """Nothing may be decided yet, and no command carried out."""
        assert self.cluster_state is not None
        self._again = self.now
        return self._memory.listens(self.cluster_state, self.observed, self.now)

    def decide(self, wall: float) -> ClusterState | None:
        """The next document, if there is a reason for one."""
        assert self.cluster_state is not None
        decision = self._decide(self.cluster_state, self.observed, self.now, wall)
        self._again = decision.look_again_at
        return decision.cluster_state

    def committed(self, cluster_state: ClusterState) -> None:
        """Drop the statuses of processes that are gone for good."""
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
