"""The interface of consensus plugins, which replicate one small value that has one fenced writer.

The value is the job's encoded cluster state, called the *document* in this interface. A backend treats it as opaque
bytes. Raft, etcd, Consul and the Kubernetes API can all provide this interface.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from socket import socket

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import CoordinatorId, Term


@dataclass(frozen=True, slots=True)
class ReplicaSpec:
    """The configuration of one replica, passed to the hook ``orch_make_consensus``.

    `peers` lists the replicas that found the group, including this one. If `joins` is true, the group already runs and
    `peers` lists only this replica. It then never founds a group, and waits with an empty log until a leader adds it
    with :meth:`ReplicaMembership.add_learner`. Once a group has changed, its members come from the replica's own log.
    """

    id: CoordinatorId
    peers: Mapping[CoordinatorId, str]  # the host:port of each replica for consensus traffic
    folder: Path  # private to this replica, survives its restarts
    token: str  # the job's secret: both ends of every stream between replicas must know it
    listener: socket | None = None  # bound, not listening; None: bind the address in `peers`
    options: Mapping[str, str] = field(default_factory=dict)
    tls_token: str = ""  # the token, if connections to replicas on other hosts must be encrypted
    joins: bool = False  # only for backends that implement `ReplicaMembership`


@dataclass(frozen=True, slots=True)
class Committed:
    """A version of the encoded cluster state that is durable on a majority of replicas."""

    document: bytes
    term: Term
    index: int


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """One replica's local knowledge of its role, the leader and the other replicas.

    `quorum` is true if the replica is currently in contact with a majority, counting itself. `voters` and
    `learners` are the newest configuration that the replica knows, which may not be committed yet. Both are empty if
    the backend does not implement :class:`ReplicaMembership`, or if the replica has not been added to a group yet.
    """

    id: CoordinatorId
    role: str  # "leader" | "follower" | "candidate"; without a vote: "learner" | "joining" | "refused" | "removed"
    term: Term
    leader: CoordinatorId | None
    quorum: bool
    commit_index: int = 0
    last_commit_s: float | None = None  # duration of the last commit, seconds
    unheard: tuple[CoordinatorId, ...] = ()  # on a leader: voters and learners that have not responded for a second
    refused: tuple[CoordinatorId, ...] = ()  # replicas, possibly this one, that lost their log and may not vote
    missing: tuple[CoordinatorId, ...] = ()  # replicas that this one waits for, because a first start needs all
    voters: tuple[CoordinatorId, ...] = ()
    learners: tuple[CoordinatorId, ...] = ()  # replicas that receive the log but do not vote


class Leadership(ABC):
    """One term's right to write the cluster state, returned by :meth:`Consensus.lead`.

    A leadership can end at any time and is never renewed; call ``lead`` again to get a new one.
    """

    term: Term
    document: bytes | None  # the newest committed value when the leadership began, or None if there was none

    @abstractmethod
    async def commit(self, document: bytes) -> None:
        """Replicate a new cluster state, and return once it is durable on a majority.

        The caller has at most one commit in flight.

        Args:
            document: The encoded cluster state.

        Raises:
            LeadershipLost: The value was not committed, or this replica cannot know whether it was.
        """

    @abstractmethod
    async def lost(self) -> None:
        """Wait until this leadership has ended."""

    async def resign(self) -> None:
        """Hand leadership to another replica, if there is one, because only other replicas can reach this one.

        Returns immediately; :meth:`lost` returns when the leadership has ended. The default does nothing, so a backend
        without this ability keeps leading.
        """

    async def replace(self, replica: CoordinatorId) -> None:
        """Allow a new replica with an empty log to take over the id and the vote of one whose log is lost for good.

        Returns once that decision is durable on a majority.

        Args:
            replica: The id of the replica whose log is lost.

        Raises:
            LeadershipLost: The decision was not committed, or this replica cannot know whether it was.
            ConfigurationError: `replica` still responds, or the backend does not support replacement (the default).
        """
        raise ConfigurationError(f"this consensus plugin cannot replace {replica}: see its documentation")


class Consensus(ABC):
    """One replica of a consensus backend. All methods are called from one asyncio event loop.

    A coordinator calls :meth:`start`, then runs :meth:`watch` and :meth:`lead` concurrently, and finally calls
    :meth:`close`.
    """

    encrypts = False  # True if the backend honours `ReplicaSpec.tls_token`; otherwise several hosts need --insecure

    @abstractmethod
    async def start(self) -> None:
        """Open the log, start listening and connect to the peers.

        Raises:
            ConfigurationError: The folder or the port cannot be used.
        """

    @abstractmethod
    async def close(self) -> None:
        """Stop the replica and release its resources. Idempotent."""

    @abstractmethod
    async def lead(self) -> Leadership:
        """Wait until this replica is the leader and has applied the first entry of its own term.

        Returns:
            The leadership through which to commit during this term.
        """

    @abstractmethod
    def watch(self) -> AsyncIterator[Committed]:
        """Yield the newest committed cluster state, if there is one, and then each newer one.

        Intermediate versions may be skipped.
        """

    @abstractmethod
    def status(self) -> ConsensusStatus:
        """Return this replica's current role, term and knowledge of the other replicas."""


class ReplicaMembership(ABC):
    """An optional interface of a :class:`Consensus` object, for changing the set of replicas while the group runs.

    Call these methods on the leader, one at a time and between two commits. None of them waits for a slow or dead
    replica. Each is idempotent, and raises LeadershipLost if this replica is not the leader or stops being it; a change
    may then still be committed later. The id of a removed replica must not be used again, but its address may be.
    """

    @abstractmethod
    async def add_learner(self, replica: CoordinatorId, address: str) -> None:
        """Add a replica that receives the log but does not vote, and return once that change is committed.

        Args:
            replica: The id of a replica that was or will be started with `ReplicaSpec.joins`.
            address: Its host:port for consensus traffic.

        Raises:
            ConfigurationError: `replica` is already a member at another address.
        """

    @abstractmethod
    async def promote(self, replica: CoordinatorId) -> None:
        """Make a learner a voter, and return once that change is committed.

        Raises:
            ConfigurationError: `replica` is not a member, has not caught up, or has not responded recently.
        """

    @abstractmethod
    async def remove(self, replica: CoordinatorId) -> None:
        """Remove a voter or a learner, and return once that change is committed.

        Raises:
            ConfigurationError: `replica` is the leader itself (call :meth:`transfer` first), or the remaining voters
                that respond would not be a majority.
        """

    @abstractmethod
    async def transfer(self, replica: CoordinatorId) -> None:
        """Begin to transfer leadership to a voter, and return without waiting for the result.

        If the transfer succeeds, :meth:`Leadership.lost` returns. Otherwise this replica continues to lead.

        Raises:
            ConfigurationError: `replica` is not a voter.
        """
