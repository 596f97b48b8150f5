"""The inputs (events) and outputs (effects) of the Raft state machine in `node`, which `replica` drives."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from orch_consensus_raft.messages import UNNAMED, DiskId, Entry, HardState, Message, Snapshot
from orch_core.contracts.consensus import Committed
from orch_core.contracts.ids import CoordinatorId, Term

# ---- events ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Received:
    """An event: a message has arrived from `sender`, whose connection was opened with the disk id `disk`."""

    sender: CoordinatorId
    message: Message
    disk: DiskId = UNNAMED


@dataclass(frozen=True, slots=True)
class Proposal:
    """An event: the leader of `term` proposes a new document."""

    term: Term
    document: bytes


@dataclass(frozen=True, slots=True)
class Persisted:
    """An event: every Persist up to `sequence` is durable, and the messages that waited for them have been sent."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PeerReset:
    """An event: an established connection to or from `peer` has broken."""

    peer: CoordinatorId


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """An event: the connections to and from `peer` are both up."""

    peer: CoordinatorId


@dataclass(frozen=True, slots=True)
class Resign:
    """An event: this replica is asked to give up its leadership of `term`, so that another replica is elected."""

    term: Term


@dataclass(frozen=True, slots=True)
class Replace:
    """An input of the Raft node: an operator tells the leader of `term` that `replica` has lost its disk for good."""

    term: Term
    replica: CoordinatorId


@dataclass(frozen=True, slots=True)
class AddLearner:
    """An event: the leader of `term` is asked to add `replica`, which listens on `address`, as a learner.

    `founders` has the addresses that the leader was started with. They enter the configuration, for joined replicas.
    """

    term: Term
    replica: CoordinatorId
    address: str
    founders: Mapping[CoordinatorId, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Promote:
    """An event: the leader of `term` is asked to make the learner `replica` a voter."""

    term: Term
    replica: CoordinatorId


@dataclass(frozen=True, slots=True)
class Remove:
    """An event: the leader of `term` is asked to remove the voter or learner `replica`."""

    term: Term
    replica: CoordinatorId


@dataclass(frozen=True, slots=True)
class Transfer:
    """An event: the leader of `term` is asked to begin a transfer of its leadership to `replica`."""

    term: Term
    replica: CoordinatorId


@dataclass(frozen=True, slots=True)
class Tick:
    """An event that only lets the node check its timers."""


Change = AddLearner | Promote | Remove | Replace
Request = Proposal | Change | Transfer  # the node answers at once with Accept, Postpone or Refuse
Event = Received | Request | Persisted | PeerReset | PeerConnected | Resign | Tick


# ---- effects ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """An effect: send `message` to `peer`. Delivery is not guaranteed."""

    peer: CoordinatorId
    message: Message


@dataclass(frozen=True, slots=True)
class Persist:
    """An effect: make state durable, and afterwards send the messages in `then`.

    The steps are: write `state`; if there is a `snapshot`, replace the log with it; write `entries` from index `first`
    on. If `writes` is false there is nothing to write, and `then` only waits for the earlier Persists.
    """

    sequence: int
    writes: bool
    state: HardState
    snapshot: Snapshot | None
    first: int
    entries: tuple[Entry, ...]
    then: tuple[Send, ...]


@dataclass(frozen=True, slots=True)
class Apply:
    """An effect: everything up to and including `snapshot` is committed."""

    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class Lead:
    """An effect: this replica leads `term` and has committed its first entry of that term."""

    term: Term
    document: Committed | None


@dataclass(frozen=True, slots=True)
class StepDown:
    """An effect: this replica is no longer the leader of `term`."""

    term: Term
    reason: str


@dataclass(frozen=True, slots=True)
class Accept:
    """An effect: the request is fulfilled if `index` has been applied already, or is applied before a StepDown."""

    index: int


@dataclass(frozen=True, slots=True)
class Postpone:
    """An effect: an earlier change is not committed yet. Repeat the request when `index` has been applied."""

    index: int


@dataclass(frozen=True, slots=True)
class Refuse:
    """An effect: the request was rejected. If `leads` is true, this replica is the leader, so asking another is
    pointless.
    """

    reason: str
    leads: bool = False


@dataclass(frozen=True, slots=True)
class Drop:
    """An effect: a message from `sender` was impossible or from another group, and should be logged."""

    sender: CoordinatorId
    reason: str


Effect = Send | Persist | Apply | Lead | StepDown | Accept | Postpone | Refuse | Drop
