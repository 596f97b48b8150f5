"""When a worker that is told to end by SIGTERM writes the state to a checkpoint by itself, and goes.

Mostly it need not: the next view leaves it out, and the others have the state. But SIGTERM may come to all of them at
once (`scancel`, a time limit, a drained node pool, `docker stop`), and to the coordinators, too. SIGKILL follows soon.
Then whoever holds the state last saves it first:

* the only member of its view trains on for a moment, and for half of its time if a successor is on its way;
* members without a leader cannot leave one after the other. The first one saves the state of all, and the others wait
  for that. If the first one is gone, the second does it a little later, and so on, but none waits longer than half of
  its time;
* one that the newest view leaves out mostly goes at once. If it is still here after half of its time, the others do not
  hold the state yet: the only one of them may be frozen, or in a long pass.

Perhaps no leader hears of such a checkpoint any more. So when all members are dead, workers that start look for all
checkpoints of their run, and not only for those that the document names (`contracts.job.UNHEARD`).
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from orch_core.contracts.cluster_state import ClusterState, IncarnationState
from orch_core.contracts.ids import WorkerId
from orch_core.protocol.worker.member import Member

LEADERLESS_S = 0.5  # elections are over by then
STAGGER_S = 1.0
SUCCESSOR_S = 2.0  # until then somebody starts, if an agent is there to start it
TOLD_S = 1.0  # a leader that names a checkpoint within this time has heard of it
AGAIN_S = 1.0  # between two attempts to save the state


def has_successor(cluster_state: ClusterState, me: WorkerId) -> bool:
    """Another worker is starting, which may take the state over."""
    waits = (IncarnationState.STARTING, IncarnationState.READY)
    return any(place.worker != me and place.pid is not None and place.state in waits for place in cluster_state.places)


def saves_alone_at(
    told_at: float,
    grace_s: float,
    members: Sequence[WorkerId],
    me: WorkerId,
    *,
    leaderless_since: float | None,
    has_successor: bool,
    left_out: bool = False,
) -> float | None:
    """`told_at`: when SIGTERM came; `grace_s`: how long after that SIGKILL is expected. `members`: of the newest view
    that has `me`. `leaderless_since`: None if there is a leader. `left_out`: there is a newer view, without `me`. All
    times are of one monotonic clock.

    None: not as things are."""
    turn_s, half = STAGGER_S * members.index(me), told_at + grace_s / 2
    if left_out:
        return half + min(turn_s, grace_s / 4)
    if leaderless_since is not None:
        first = max(told_at, leaderless_since + LEADERLESS_S)
        return min(first + turn_s, max(first, half))
    if len(members) > 1:
        return None
    return half if has_successor else told_at + min(SUCCESSOR_S, grace_s / 4)


@dataclass(slots=True)
class LastHours:
    """Of one worker: whoever drives its :class:`Member` looks here again and again, and sets `told_at` when SIGTERM
    comes. All times are of one monotonic clock."""

    grace_s: float
    told_at: float | None = None
    has_successor: bool = False  # as the newest document says
    _leaderless_since: float | None = None
    _saved_at: float | None = None
    _next_try_at: float = 0.0

    def look(self, now: float, *, led: bool) -> None:
        """`led`: there is a leader."""
        self._leaderless_since = None if led else self._leaderless_since or now

    def has_to_save(self, member: Member, now: float) -> bool:
        """The script must save the state now, because nobody else will have it. If that fails, it must try again."""
        if self.told_at is None or member.view is None:
            return False
        due = saves_alone_at(
            self.told_at,
            self.grace_s,
            member.view.workers,
            member.me,
            leaderless_since=self._leaderless_since,
            has_successor=self.has_successor,
            left_out=member.is_left_out,
        )
        if due is None or now < max(due, self._next_try_at):
            return False
        self._next_try_at = now + AGAIN_S
        return True

    def may_end(self, checkpoint: str, known: Collection[str], now: float) -> bool:
        """The state is in this checkpoint. The leader should hear of it first. `known`: what it names."""
        self._saved_at = self._saved_at or now
        return checkpoint in known or now >= self._saved_at + TOLD_S
