"""The links to the other members of the view, as the script's thread has them, and what it does when the view ends.

A view may end because a link has broken, or because two members' scripts are at different places in the same step.
"""

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_core.dataplane.reduce.rounds import CursorMismatch
from orch_core.dataplane.wire.group import Group, LinkLost
from orch_core.protocol.worker.member import Plan
from orch_core.protocol.worker.stepper import Stepper
from orch_core.worker.diagnostics.divergence import StatesDiffer, who_is_elsewhere
from orch_core.worker.view.thread_bridge import ControlBridge

MEETINGS = 3  # of two members at different places, until the job ends: the leader knows of the first one by then


class Links:
    """One per job and worker."""

    def __init__(self, bridge: ControlBridge, stepper: Stepper) -> None:
        self._bridge, self._stepper = bridge, stepper
        self.group: Group | None = None  # None: there is no view, or no other member
        self._astray: tuple[WorkerId, int] | None = None  # who was at another place in the open step, and how often

    @property
    def is_first(self) -> bool | None:
        """Whether this worker is the view's lowest member, which tells people for all; None before there is a view."""
        if self._stepper.plan is None:
            return False if self._stepper.follows else None
        return self._stepper.plan.index == 0

    @property
    def to_others(self) -> Group:
        """Where there must be another member."""
        assert self.group is not None
        return self.group

    def enter_view(self, plan: Plan, group: Group | None) -> None:
        self.close()
        self.group = group
        self._bridge.feeds.joined(plan.view.workers)

    def close(self) -> None:
        if self.group is not None:
            self.group.close()
            self.group = None

    def lose(self, error: ViewBroken) -> list[tuple[int, int]]:
        """Close them; the keeper will offer others. Returns when this worker has waited for members: `Work.waits`."""
        plan, group, self.group = self._stepper.plan, self.group, None
        if plan is not None:
            peer, silent = (error.peer, error.silent) if isinstance(error, LinkLost) else (None, False)
            quiet = group.quiet() if group is not None else frozenset[int]()
            self._bridge.lose(plan.view.number, peer, silent=silent, quiet=quiet)
        if group is None:
            return []
        waits = group.take_waits()
        group.close()  # only now: until here the keeper may look at its sockets for silent members
        return waits

    def report_astray(self, error: CursorMismatch, step: GlobalStep, here: Cursor) -> None:
        """Another member's script is at another place. If one of the two has joined in the middle of the epoch, the
        leader removes it, because its script may leave a loop by a counter of its own, which differs from that of the
        others. Otherwise the two meet again in the next view. Raises StatesDiffer if they have met too often."""
        plan = self._stepper.plan
        assert plan is not None
        other = plan.view.workers[error.member]
        times = 1 if self._astray is None or self._astray[0] != other else self._astray[1] + 1
        if times > MEETINGS:
            raise StatesDiffer(who_is_elsewhere(plan.me, other, step, here))
        self._astray = other, times
        self._bridge.tell_now(astray=other)

    def agree(self) -> None:
        """All members were at one place."""
        if self._astray is not None:
            self._astray = None
            self._bridge.tell(astray=None)
