"""The inputs (events) and outputs (effects) of the state machine that takes a worker from view to view."""

from dataclasses import dataclass

from orch_core.contracts.cluster_state import ClusterState, View, ViewMember
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.hello_exchange import Introduction, Wave
from orch_runtime.protocol.worker.view_plan import Plan

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class ClusterStateSeen:
    """The event that a cluster state has arrived from the leader.

    `is_outdated` is true if a newer checkpoint has appeared since this worker tried to load one. `done` is true if the
    worker's script has finished its training loops.
    """

    cluster_state: ClusterState
    is_outdated: bool = False
    done: bool = False


@dataclass(frozen=True, slots=True)
class ViewSeen:
    """The event that the worker has learned of a view, from the leader or from a peer that has connected."""

    view: View


@dataclass(frozen=True, slots=True)
class FormedSeen:
    """The event that the leader reports view `number` as formed: its members are connected and hold the state."""

    number: ViewNumber


@dataclass(frozen=True, slots=True)
class GroupClosed:
    """The event that the old view's links are closed, in reply to :class:`CloseGroup`.

    `position` is the training progress that the worker will report to the next view. That report must stay true. So
    until the next view begins, the script applies no step, and starts only the passes that the report announces.
    """

    position: Position


@dataclass(frozen=True, slots=True)
class Introduced:
    """The event that another member has connected at the start of a view and sent its first message."""

    introduction: Introduction


@dataclass(frozen=True, slots=True)
class HellosReceived:
    """The event that `peer` has relayed some members' progress reports (hellos) at the start of a view."""

    view: ViewNumber
    peer: WorkerId
    wave: Wave


@dataclass(frozen=True, slots=True)
class HellosDelivered:
    """The event that this worker has sent `peer` all progress reports (hellos) that it must relay for a new view."""

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkWanted:
    """The event that the script needs a link to `peer`, to which the worker did not connect when the view began."""

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkAccepted:
    """The event that a TCP connection to `peer` has succeeded.

    This proves only that the network works, because the operating system accepts connections even for a stopped
    process.
    """

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkUnanswered:
    """The event that TCP connection attempts to `peer` are no longer answered, although an earlier one succeeded."""

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """The event that the link to `peer` is established and its first message has been written."""

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkBroken:
    """The event that the link to or from `peer` in `view` was closed or reset, or, if `silent`, stopped responding."""

    view: ViewNumber
    peer: WorkerId
    silent: bool = False


@dataclass(frozen=True, slots=True)
class StateHeld:
    """The event that the script has switched to `view` and holds the training state for that view's first step."""

    view: ViewNumber


@dataclass(frozen=True, slots=True)
class Fed:
    """The event that this joiner has received all the data that it needs to catch up through step `applied`."""

    applied: Step
    transfer_s: float = 0.0  # how long the results of one step take to arrive


@dataclass(frozen=True, slots=True)
class Leave:
    """The event that this worker should leave the job, after SIGTERM, a drain or a scale-down."""


@dataclass(frozen=True, slots=True)
class GoAlone:
    """The event that tells a worker to finish its current work without the other members.

    It occurs when the worker must save its state and exit, but cannot save in the middle of that work. An example is an
    evaluation that waits for members that are gone.
    """


@dataclass(frozen=True, slots=True)
class Ended:
    """The event that training has ended for the whole job.

    Normally the leader decides this. If there is no leader, the members agree on it among themselves.

    `done` is true if this worker's script has finished its training loops. `gone` is true if some member has run the
    script to its end, so that nobody needs this worker's training state any more.
    """

    done: bool = True
    gone: bool = False


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that the member's `deadline` has passed."""


type Event = (
    ClusterStateSeen
    | ViewSeen
    | FormedSeen
    | GroupClosed
    | Introduced
    | HellosReceived
    | HellosDelivered
    | LinkWanted
    | LinkAccepted
    | LinkUnanswered
    | LinkOpened
    | LinkBroken
    | StateHeld
    | Fed
    | Leave
    | GoAlone
    | Ended
    | Tick
)

# ---------------------------------------------------------------- effects


@dataclass(frozen=True, slots=True)
class CloseGroup:
    """An instruction to suspend training on this worker, and to close the links of all views that have ended.

    The code that carries it out must then send the event :class:`GroupClosed`, which says how far the worker has
    trained.
    """


@dataclass(frozen=True, slots=True)
class Greet:
    """An instruction to start connecting to the members `peers` of a new view.

    The caller closes the links of older views, dials each peer until it answers, and sends it `introduction`.
    """

    introduction: Introduction
    peers: tuple[WorkerId, ...]


@dataclass(frozen=True, slots=True)
class Relay:
    """An instruction to send `wave`, a message with members' progress reports, to each of `peers`.

    If a peer is not connected yet, the message is sent as soon as it is.
    """

    view: ViewNumber
    peers: tuple[WorkerId, ...]
    wave: Wave


@dataclass(frozen=True, slots=True)
class Dial:
    """An instruction to dial `peer` until it answers, and to add the connection to the current view's links."""

    view: ViewNumber
    peer: ViewMember


@dataclass(frozen=True, slots=True)
class Knock:
    """An instruction to test whether `peer` is reachable.

    The caller dials until a TCP connection succeeds, reports :class:`LinkAccepted`, and closes the connection.
    """

    view: ViewNumber
    peer: ViewMember


@dataclass(frozen=True, slots=True)
class OpenGroup:
    plan: Plan


@dataclass(frozen=True, slots=True)
class SendStatus:
    """An instruction to send a status to the leader now, because a public attribute of `Member` has changed."""


@dataclass(frozen=True, slots=True)
class Rest:
    """An instruction to let the script run the code after its training loops."""


@dataclass(frozen=True, slots=True)
class Exit:
    code: int
    reason: str


type Effect = CloseGroup | Greet | Relay | Dial | Knock | OpenGroup | SendStatus | Rest | Exit
