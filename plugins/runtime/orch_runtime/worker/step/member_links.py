"""The links over which a worker exchanges data with the other members, and the handling of a view's end.

A view may end because a link has broken. It may also end because two members' scripts have reached different positions
in the data in the same step.
"""

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.dataplane.reduce.rounds import CursorMismatch
from orch_runtime.dataplane.wire.peer_group import LinkLost, PeerGroup
from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer, describe_peer_position
from orch_runtime.worker.sharded.local_agreement import LocalAgreement
from orch_runtime.worker.view.control_bridge import ControlBridge

MISMATCH_LIMIT = 3  # cursor mismatches with one member before the job fails; by then the leader knows of them


class MemberLinks:
    """The connections from this worker to the other members of its current view."""

    def __init__(self, bridge: ControlBridge, stepper: Stepper) -> None:
        self._bridge = bridge
        self._stepper = stepper
        self.group: PeerGroup | None = None  # None: there is no view, or no other member
        self._ranks = local_ranks.current()
        self.agreement = LocalAgreement(self._ranks, self.end_view)
        self.lockstep = self.agreement.finish_step if self._ranks.size > 1 else None
        # the member whose cursor differed in the open step, and how often
        self._mismatch: tuple[WorkerId, int] | None = None

    @property
    def is_first(self) -> bool | None:
        """Whether this is the first process of the view's first member, which prints messages for the whole job.

        The value is None while that is unknown, because the worker has neither entered a view nor begun to catch up.
        """
        if self._ranks.rank:
            return False
        if self._stepper.plan is None:
            return False if self._stepper.catch_up.has_state else None
        return self._stepper.plan.index == 0

    @property
    def to_others(self) -> PeerGroup:
        """The connections to the other members. Use this only if the view has more than one member."""
        assert self.group is not None
        return self.group

    def enter_view(self, plan: Plan, group: PeerGroup | None) -> None:
        self.close()
        self.group = group
        self._bridge.feeds.joined(plan.view.workers)

    def close(self) -> None:
        if self.group is not None:
            self.group.close()
            self.group = None

    def lose(self, error: ViewBroken) -> list[tuple[int, int]]:
        """Report that `error` has ended the current view, and close the links to its members.

        Returns the time intervals in which this worker has waited on those links, for the step's statistics.
        """
        if not self._ranks.rank:  # other local ranks report only their own errors, before the ranks synchronize
            self.end_view(error)
        group, self.group = self.group, None
        if group is None:
            return []
        waits = group.take_waits()
        group.close()  # closed last, because the control thread may inspect the sockets for silent members
        return waits

    def end_view(self, error: ViewBroken) -> None:
        """Tell the thread that manages this worker's membership that `error` has broken the current view.

        That thread then ends the view in all of the worker's processes. During a pass, any thread may call this.
        """
        if (plan := self._stepper.plan) is not None:
            peer, silent = (error.peer, error.silent) if isinstance(error, LinkLost) else (None, False)
            quiet = self.group.quiet() if self.group is not None else frozenset[int]()
            self._bridge.lose(plan.view.number, peer, silent=silent, quiet=quiet)

    def report_mismatch(self, error: CursorMismatch, step: GlobalStep, here: Cursor) -> None:
        """Report to the leader that another member's script is at a different position in the data.

        If one of the two members has joined in the middle of the epoch, the leader removes that member. Its script may
        count batches itself, and so leave a loop at a different point than the others. If neither has joined in
        mid-epoch, they compare their positions again in the next view.

        Raises StatesDiffer after more than `MISMATCH_LIMIT` mismatches in a row with the same member.
        """
        plan = self._stepper.plan
        assert plan is not None
        other = plan.view.workers[error.member]
        times = 1 if self._mismatch is None or self._mismatch[0] != other else self._mismatch[1] + 1
        if times > MISMATCH_LIMIT:
            raise StatesDiffer(describe_peer_position(plan.me, other, step, here))
        self._mismatch = other, times
        self._bridge.tell_now(mismatched_peer=other)

    def agree(self) -> None:
        """Record that all members are at the same position in the data, as a completed step has shown.

        If this worker has told the leader of a mismatch before, it withdraws that report.
        """
        if self._mismatch is not None:
            self._mismatch = None
            self._bridge.tell(mismatched_peer=None)
