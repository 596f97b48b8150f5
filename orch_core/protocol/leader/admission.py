"""Which workers may join the next view.

A death cannot wait, but a join can: nobody else waits for it. So a worker is admitted only if it is *ready*, was heard
from just now, and has reached every other worker of the next view, members and joining ones: otherwise the view would
break at once.

A place that has been put out of views again and again because of its links joins only when they have been steady for a
while, and for longer each time: so a link that flaps does not make views flap.
"""

from itertools import pairwise

from orch_core.contracts.cluster_state import Cause, ClusterState, IncarnationState, View, ViewMember
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation
from orch_core.contracts.status import Phase
from orch_core.protocol.leader.failure_detector import Observed, is_stale, leaves, steady_since

FLAPS_FORGOTTEN_S = 300.0
FIRST_HOLD_S = 0.5  # the second time that a place is put out; doubled each time
LONGEST_HOLD_S = 30.0
_LINKS = (Cause.SILENCE, Cause.UNREACHABLE)


def ready(cluster_state: ClusterState, observed: Observed) -> list[ViewMember]:
    """Living workers that wait to be admitted, in the order of their places.

    A follower is admitted once it has caught up with the members: then nobody waits while a state is copied. Where they
    have finished, or pause because they are too few, there is nothing to follow, and it is admitted as it is. One that
    was told to join without a state is not, where it could not go on in the middle of an epoch.
    """
    if cluster_state.ended or cluster_state.finished is not None:
        return []
    view = cluster_state.view
    present = view.workers if view else ()
    living = [observed.status(w) for w in present if w not in cluster_state.dead]
    train = any(s is None or not (s.paused or s.phase is Phase.DONE) for s in living)
    waiting = (Phase.READY,) if train else (Phase.READY, Phase.FOLLOWING, Phase.DONE)
    regular = all(s is None or s.training is None or s.training.regular for s in living)
    found = []
    for place in cluster_state.places:
        status = observed.status(place.worker)
        waits = status is not None and status.phase in waiting and not leaves(place.worker, cluster_state, observed)
        fine = (
            place.worker not in cluster_state.dead
            and place.worker not in present
            and place.state is not IncarnationState.GONE
        )
        can_begin = status is not None and (status.applied is not None or regular or not train)
        if cluster_state.checkpoints and not living and status is not None:
            can_begin = status.applied is not None or status.starts_anew  # else it reads one first
        if status is not None and waits and fine and can_begin:
            found.append(ViewMember(place.worker, status.address))
    return found


def joiners(
    cluster_state: ClusterState, observed: Observed, stay: list[ViewMember], room: int, now: float, wall: float
) -> list[ViewMember]:
    """At most `room` of the ready workers, in addition to the members that stay."""
    taken: list[ViewMember] = []
    for candidate in ready(cluster_state, observed):
        if len(taken) >= room:
            break
        if is_stale(candidate.worker, observed, now):
            continue
        if not all(_in_reach(candidate.worker, m.worker, observed) for m in (*stay, *taken)):
            continue
        until = steady_since(candidate.worker, observed) + hold_s(
            slot_and_incarnation(candidate.worker)[0], cluster_state, wall
        )
        if (
            observed.workers[candidate.worker].at >= until
        ):  # with its next status: the list of workers that it has reached is soon out of date
            taken.append(candidate)
    return taken


def _in_reach(joiner: WorkerId, other: WorkerId, observed: Observed) -> bool:
    """A probe needs an answer, so it proves both directions."""
    status = observed.status(joiner)
    return status is not None and other in status.reached


def hold_s(place: SlotId, cluster_state: ClusterState, wall: float) -> float:
    """How long the links of a place must have been steady before it joins again."""
    times = times_put_out(place, cluster_state, wall)
    return 0.0 if times < 2 else min(FIRST_HOLD_S * 2.0 ** (times - 2), LONGEST_HOLD_S)


def times_put_out(place: SlotId, cluster_state: ClusterState, wall: float) -> int:
    """How often it has lately been left out of a view because it was silent or unreachable."""
    since = wall - cluster_state.started_at - FLAPS_FORGOTTEN_S
    recent = [(before, after) for before, after in pairwise(cluster_state.views) if after.at_s >= since]
    return sum(after.cause in _LINKS and _seats(before, place) and not _seats(after, place) for before, after in recent)


def _seats(view: View, place: SlotId) -> bool:
    return any(slot_and_incarnation(worker)[0] == place for worker in view.workers)
