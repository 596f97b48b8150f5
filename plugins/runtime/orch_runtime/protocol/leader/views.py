"""The leader's rules for which workers stay in, leave or join the next view.

**Formed views.** A view is *formed* once all of its members are known to hold the training state. Each member must
either report in this view that it holds the state, or have been in the last formed view. At least one member must
report. Without that condition, the only remaining member might have just died, and a leaving worker would exit with the
last copy of the state.

**The keep rule** ensures that no step is lost. The first case that applies decides who stays:

* A current member that was in the last formed view may still be alive. The next view keeps one such member.
* A member reports that it holds the state. The next view keeps one such member.
* No member is known to hold the state. The next view keeps every member that is not certainly dead, and is called
  *fresh*. If two members cannot reach each other, the leader may still remove one that has reported in this view.

Silent and unreachable members are removed only as far as this rule allows. ``admission`` decides which workers join.

**Fresh views.** If no member of a fresh view turns out to hold a state, training starts again from the initial state,
which counts as a restart. If checkpoints exist, the members exit instead, so that their replacements read one
(`View.rereads`). They do not exit if the previous view has already found all checkpoints unreadable.

Only view 1 names the workers that hold the initial state (`View.origin`), and it is formed at once. A later fresh view
is formed when its members report. The same applies to the first view of a resumed job, because some of its members may
not have read a checkpoint.

**Leaving.** A member *leaves* after `orch scale` or `orch drain` (`ClusterState.must_leave`), or after SIGTERM. After
SIGTERM, a new worker starts in its slot. The worker confirms in its status that it is leaving. Then:

1. If another member of the last formed view is alive, the next view omits the worker, and the others continue at once.
   The worker may hold optimizer or sync strategy state that the others lack. In that case it first stays for one more
   view (`View.leaving`), in which it gets no shards and hands that state over. A holder of table rows may first
   have to wait for a process that takes them (``handover``).
2. The worker keeps its state until the view without it is formed. Then it is *gone* and exits with code 0, which is
   neither a failure nor a restart.
3. If all members of that view die first, the worker is taken back, and training continues from its state. It exits if
   another worker turns out to be further ahead, or if the dead members saved a newer state (`CheckForNewerCheckpoint`).
4. If all workers with the state leave, one stays until a new worker has copied the state. `orch drain` waits as long as
   that takes. After SIGTERM, the module `save_before_exit` limits the wait.
"""

import heapq
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import Cause, ClusterState, Failure, IncarnationState, View, ViewMember
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import (
    Step,
    ViewNumber,
    WorkerId,
    is_server,
    slot_and_incarnation,
    worker_order,
    workers_in,
)
from orch_core.contracts.job import UNHEARD, JobStatus
from orch_core.timeouts import scaled
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader import blocked_ports, handover, main_worker
from orch_runtime.protocol.leader.admission import joiners, need_pause, ready
from orch_runtime.protocol.leader.failure_detector import (
    STALE_S,
    BrokenLinks,
    Observed,
    TrainingPoint,
    broken_links,
    busy_too_long,
    can_be_spared,
    count_ownerless,
    death_of,
    doubtful_until,
    holds_state,
    is_regular,
    is_stale,
    leaves,
    reached,
    silent_at,
    training_point_of,
    training_unheard,
    without,
)
from orch_runtime.protocol.leader.partitions import conclusive, larger_sides, silence_judged_at
from orch_runtime.protocol.leader.recutting import stays_until
from orch_runtime.protocol.leader.slot_assignment import without_device
from orch_runtime.protocol.sharding.optimizer_holders import lost, sole_holders

# view 1 begins without the rest, this long after the last worker reported or became ready
START_PATIENCE_S = scaled(10.0)
# additional wait if a missing worker's host, which may be booting, could have a newer checkpoint
NEWEST_PATIENCE_S = 60.0
# additional wait in a job with partitioned weights, for which fewer holders may lack the memory
HOLDERS_PATIENCE_S = 300.0
HAND_OVER_S = 30.0  # for a drained worker, whose strategy state may have to wait for a slow step
BLAMELESS_S = 0.02  # a broken view for which no member is responsible is replaced after this long
BLAMELESS_MAX_S = 1.0  # ... doubled each time in a row up to this, in case a link breaks at once each time
LISTED_LIMIT = 64  # parts of a view's reason
PEERS_LISTED_LIMIT = 16  # unreachable peers in one part
BLAME_S = STALE_S  # the wait if a member may be at fault: by then all have reported or are stale


def next_view(
    cluster_state: ClusterState, observed: Observed, now: float, wall: float
) -> tuple[ClusterState, float | None]:
    """Install a new view if the membership must change. Return the cluster state and when to check again."""
    view = cluster_state.view
    waiting = ready(cluster_state, observed)
    stopped = JobStatus.INTERRUPTED if cluster_state.stop == "interrupted" else JobStatus.STOPPED
    if view is None:
        if cluster_state.stop:
            return replace(cluster_state, status=stopped), None
        return _begin(cluster_state, waiting, observed, now, wall)
    cluster_state = blocked_ports.report(cluster_state, view.worker_set, observed, now, wall)
    change = _removals(cluster_state, view, observed, now)
    stay = [m for m in view.members if m.worker not in change.out]
    if not stay and cluster_state.stop:
        return replace(cluster_state, status=stopped), None
    lacking = change.out and lost(s.owned for m in stay if (s := observed.status(m.worker)) and s.applied is not None)
    if (change.restart or lacking) and (back := _departing_holders(cluster_state, view, observed)):
        stay = [*back, *stay]  # they exit if another member is further ahead: see `_removals`
        change = replace(change, out={**change.out, **{m.worker: f"{m.worker} has not left yet" for m in back}})
    if not stay:
        return _start(cluster_state, waiting, observed, now, wall, _restart_reason(cluster_state, view))
    new: list[ViewMember] = []
    if waiting:
        room = len(cluster_state.wanted_slots) - sum(not leaves(m.worker, cluster_state, observed) for m in stay)
        new = joiners(cluster_state, observed, stay, max(0, room), now, wall)
    awaited = [] if change.restart else need_pause(cluster_state, observed, stay, new)
    pauses_soon = bool(awaited) and is_regular(observed.statuses(m.worker for m in stay))
    # If the pause is near, all join in one view, so that training pauses only once.
    postponed = {*(new if pauses_soon else awaited)}
    new = [member for member in new if member not in postponed]
    reasons = list(change.out.values())
    cause = change.cause
    if cause is None and (new or bool(awaited) != view.awaits_joiner) and cluster_state.formed == view.number:
        cause = Cause.JOIN
    if cause is None:
        return cluster_state, change.again
    reasons += [f"{m.worker} joins" for m in new]
    pauses = "pauses" if pauses_soon else "will pause at the next epoch"
    reasons += [f"training {pauses} for {m.worker}" for m in awaited]
    if view.awaits_joiner and not (new or awaited):
        reasons.append("training continues without the worker that it has awaited")
    if cause is Cause.BROKEN:
        reasons.insert(0, "a connection broke, but all workers are alive")
    if not reasons:
        reasons.append(f"{', '.join(change.leaving)} leaves as soon as others have taken over what only it has")
    members = (*stay, *new)
    reason = _listed(reasons, "; ", LISTED_LIMIT)
    nobody_found_one = view.fresh and not view.rereads and cluster_state.formed != view.number
    # the last member may have saved a checkpoint
    may_be_saved = bool(cluster_state.checkpoints or (cluster_state.job.checkpoint and cluster_state.formed))
    rereads = change.restart and may_be_saved and not nobody_found_one
    cluster_state = install(
        *(cluster_state, members, cause, reason, observed, wall),
        fresh=change.restart,
        joined=len(new),
        rereads=rereads,
        leaving=change.leaving,
        awaits_joiner=bool(awaited),
    )
    if change.out and (count := count_ownerless((m.worker for m in stay), observed)):
        gone = f"only {', '.join(change.out)} had the optimizer state of {count} parameter{'s' * (count > 1)}"
        then = (
            "continue from the newest checkpoint"
            if cluster_state.named_checkpoints
            else "start from the beginning, because there is no checkpoint"
        )
        cluster_state = cluster_state.with_event(
            wall, EventKind.LOST, f"{gone}: all workers {then}", cause="optimizer-state"
        )
    return cluster_state, change.again


def _listed(parts: Sequence[str], separator: str, limit: int) -> str:
    """Join the first `limit` strings with `separator`. If there are more, append their number, as in "a, b, 3 more"."""
    return separator.join(parts if len(parts) <= limit else (*parts[:limit], f"{len(parts) - limit} more"))


def _begin(
    cluster_state: ClusterState, ready: list[ViewMember], observed: Observed, now: float, wall: float
) -> tuple[ClusterState, float | None]:
    """Install the job's first view once enough workers are ready, starting from any checkpoint that they have read.

    Workers that a firewall separates from the others count as missing.
    """
    if blocked_ports.are_probing(ready, observed):
        until = max(observed.workers[m.worker].phase_since for m in ready) + START_PATIENCE_S
        if now < until:
            return cluster_state, until
    ready = blocked_ports.connected(ready, observed)
    cluster_state = blocked_ports.report(cluster_state, {m.worker for m in ready}, observed, now, wall)
    begins = max(map(training_point_of, observed.statuses(m.worker for m in ready)), default=TrainingPoint(Step(0), 0))
    if not begins.step:
        return _start(cluster_state, ready, observed, now, wall, "the first view")
    reason = f"the first view, which continues from a checkpoint with step {begins.global_step}"
    cluster_state = replace(
        cluster_state, reached=begins.step, reached_evaluations=begins.evaluations, resumed_at=begins.global_step
    )
    return _start(cluster_state, ready, observed, now, wall, reason)


@dataclass(frozen=True, slots=True)
class _Change:
    """A pending membership change: the members to remove with a reason for each, and the most serious cause."""

    out: Mapping[WorkerId, str]
    cause: Cause | None
    restart: bool = False  # no member is known to hold training state
    again: float | None = None
    leaving: tuple[WorkerId, ...] = ()  # members that stay until they have handed over state that only they hold


def _departing_holders(cluster_state: ClusterState, view: View, observed: Observed) -> list[ViewMember]:
    """Return the workers that have left the view but still hold the training state, and so could be taken back.

    A leaving worker keeps its state until the members of the next view are known to have it.
    """
    return [
        ViewMember(p.worker, s.address if (s := observed.status(p.worker)) else p.address)
        for p in cluster_state.places
        if p.state is IncarnationState.LEAVING
        and p.worker not in view.worker_set
        and p.worker not in cluster_state.dead_set
    ]


def _restart_reason(cluster_state: ClusterState, view: View) -> str:
    """Return the text that explains a restart to the user: a rollback, or all members of `view` had left or died."""
    if cluster_state.is_rolling_back:
        return cluster_state.rollbacks[-1].reason
    left = {event.worker for event in cluster_state.events if event.kind in (EventKind.EXITED, EventKind.REMOVED)}
    return "all workers had left" if left >= view.worker_set else "all workers had died"


def _start(
    cluster_state: ClusterState, ready: list[ViewMember], observed: Observed, now: float, wall: float, reason: str
) -> tuple[ClusterState, float | None]:
    """Start a view that consists only of new workers, at the job's start or after all members have died.

    The view starts as soon as all workers are ready. It also starts if at least `min_workers` are ready and no further
    worker has arrived for a while. The wait is longer if no ready worker has read the newest checkpoint, because a
    missing worker may be able to read it.

    Return the new cluster state and the time at which to check again, if any.
    """
    if not ready:
        return cluster_state, None
    expected = max(
        cluster_state.job.min_workers, len(cluster_state.wanted_slots) - without_device(cluster_state, observed, now)
    )
    statuses = observed.statuses(member.worker for member in ready)
    if cluster_state.checkpoints not in ((), (UNHEARD,)) and all(status.applied is None for status in statuses):
        if len(ready) < expected:
            report_at = max(observed.workers[m.worker].phase_since for m in ready) + START_PATIENCE_S
            return (cluster_state, report_at) if now < report_at else (_waiting_for_all(cluster_state, wall), None)
        read_error = next((status.unread for status in statuses if status.unread), "")
        read_error = read_error or "".join(f"{name} is gone" for name in cluster_state.named_checkpoints[-1:])
        if read_error or (cluster_state.job.resume and not cluster_state.job.auto_resume):
            failure = _nothing_to_resume(ready[0].worker, read_error, wall)
            return replace(cluster_state, failure=failure, status=JobStatus.FAILED), None
    if len(ready) < expected:
        patience = _last_arrival_at(ready, cluster_state, observed) + START_PATIENCE_S
        if cluster_state.checkpoints and all(s.applied is None or s.read_older for s in statuses):
            patience += NEWEST_PATIENCE_S
        if any(status.blocks is not None for status in statuses) and _lacks_holder(cluster_state, ready):
            if now >= patience:
                text = f"waiting up to {HOLDERS_PATIENCE_S:.0f} s for the missing processes that would hold table rows"
                cluster_state = cluster_state.with_waiting_event(wall, "holders", text)
            patience += HOLDERS_PATIENCE_S
        if now < patience or workers_in(m.worker for m in ready) < cluster_state.job.min_workers:
            return cluster_state, patience if now < patience else None
    cause = Cause.START if cluster_state.view is None else Cause.RESTART
    members = tuple(ready[: len(cluster_state.wanted_slots)])
    has_state = any(observed.workers[m.worker].status.applied is not None for m in members)
    return install(cluster_state, members, cause, reason, observed, wall, fresh=True, rereads=has_state), None


def _lacks_holder(cluster_state: ClusterState, ready: list[ViewMember]) -> bool:
    """Return whether a process that should hold rows of embedding tables is missing from the list `ready`.

    If the job has dedicated parameter servers, they hold the rows. Otherwise all workers do.
    """
    holders = {*filter(is_server, cluster_state.wanted_slots)} or {*cluster_state.wanted_slots}
    return not holders <= {slot_and_incarnation(member.worker)[0] for member in ready}


def _last_arrival_at(ready: list[ViewMember], cluster_state: ClusterState, observed: Observed) -> float:
    """Return the time at which the latest worker arrived, from which the wait for missing workers is measured.

    A worker arrives when it becomes ready. Before the job's first view, the first process of a slot also counts as an
    arrival when it begins to report its status.
    """
    workers = [member.worker for member in ready]
    if cluster_state.view is None:
        workers += [worker for worker in observed.workers if slot_and_incarnation(worker)[1] == 1]
    return max(observed.workers[worker].phase_since for worker in workers)


def _waiting_for_all(cluster_state: ClusterState, wall: float) -> ClusterState:
    """Add an event that tells the user that training cannot begin until all workers have started.

    The job waits because a checkpoint may be on the host of a missing worker. The event is added only once.
    """
    wanted = len(cluster_state.wanted_slots)
    text = f"waiting for all {wanted} workers: the host of one that is missing may have a checkpoint"
    return cluster_state.with_waiting_event(wall, "checkpoint", text)


def _nothing_to_resume(worker: WorkerId, read_error: str, wall: float) -> Failure:
    """Return the failure for a job that should resume but has no readable checkpoint.

    `read_error` is a text that says why a checkpoint could not be read. It is empty if no checkpoint was found.
    """
    if read_error:
        message = f"no worker can read a checkpoint ({read_error}): mend that, and start the job again with --resume"
        return Failure(worker, "exit", message, at=wall)
    message = "no worker has found a checkpoint: --auto-resume in place of --resume begins a job that has none"
    return Failure(worker, "configuration", message, exit_code=2, at=wall)


def _has_successor(worker: WorkerId, cluster_state: ClusterState) -> bool:
    """Return whether a new worker will start in this worker's slot after it exits.

    This matters when all workers with the training state are asked to leave. One of them must stay until a new worker
    has copied the state. A slot has only one process at a time, so the worker that stays must not occupy the slot in
    which the new worker has to start.
    """
    return slot_and_incarnation(worker)[0] in cluster_state.wanted_slot_set


def _removals(cluster_state: ClusterState, view: View, observed: Observed, now: float) -> _Change:
    """Decide which members to remove from the current view, and why.

    At least one live member with the training state always stays, so that no step is lost. See "The keep rule" in the
    module's docstring.
    """
    out: dict[WorkerId, str] = {w: death_of(w, observed) for w in view.workers if w in cluster_state.dead_set}
    cause = Cause.DEATH if out else None
    living = [w for w in view.workers if w not in out]
    # If a worker that was leaving is back in this view, membership of the formed view proves nothing until this one is
    # formed.
    leavers = {p.worker for p in cluster_state.places if p.state is IncarnationState.LEAVING}
    restarting = cluster_state.is_starting_over and not leavers.isdisjoint(living)
    survivors = set() if restarting else set(living).intersection(cluster_state.formed_members)
    restart = False
    if not survivors:
        survivors = _furthest({w for w in living if holds_state(w, observed)}, observed)
        if not survivors:
            restart = True
            survivors = set(living)
    silent_from = {w: silent_at(w, observed) for w in living}
    for worker, at in busy_too_long(cluster_state, observed, now).items():
        silent_from[worker] = min(silent_from[worker], at)
    if living and now >= min(silent_from.values()):
        silent_from.update(training_unheard(cluster_state, observed, now))
    spared_until = silence_judged_at(view, silent_from, now)
    silent = [w for w, at in silent_from.items() if now >= at and spared_until is None]
    # A member that reported in this view without state has none. The others may hold the last copy, so they stay.
    reported_in_view = {status.worker for status in observed.statuses(living) if status.view == view.number}
    unheard = set(living) - reported_in_view if restarting else set()
    kept_silent = set(silent) if restart or not survivors - set(silent) else set()
    for worker in silent:
        if worker not in kept_silent and worker not in unheard:
            out[worker] = f"{worker} was silent for {observed.silence_s:.0f} s"
            cause = cause or Cause.SILENCE
    survivors -= set(out)
    links = broken_links(view, observed, {*out, *kept_silent, *unheard})
    links, reported_at = conclusive(links, view, observed, now) if spared_until is None else ({}, spared_until)
    links, judged_at = _decidable_pairs(links, observed, now)
    judged_at = judged_at or reported_at
    may_go = reported_in_view if restart else set(living)
    for loser, reason in _pair_losers(links, view, survivors, may_go, observed, now):
        out[loser] = reason
        survivors.discard(loser)
        cause = cause or Cause.UNREACHABLE
    replaced = {w for w in survivors if leaves(w, cluster_state, observed) and _has_successor(w, cluster_state)}
    held_up: list[WorkerId] = []
    hand_over_until: list[float] = []
    present = set(living) - set(out)
    lasting = survivors - replaced
    retained = handover.retained_without(cluster_state, observed, out)
    for worker in () if restart or restarting else living:
        status = observed.status(worker)
        others = _has_other(survivors if worker in replaced else lasting, worker)
        falls_back = None if worker in out or status is None else status.fallback
        if falls_back and (until := stays_until(worker, survivors, cluster_state, observed, now)) is not None:
            hand_over_until.append(until)
            held_up += [] if falls_back.is_adopted else [worker]  # its hello in the next view tells the others
        elif worker not in out and status is not None and status.leaving and others:
            until = _hands_over_until(worker, present, cluster_state, observed, now)
            is_retained = worker in retained
            if until is not None or is_retained or not can_be_spared(worker, present, view, observed):
                hand_over_until += [] if until is None else [until]
                held_up.append(worker)
                continue
            out[worker] = f"{worker} leaves"
            for members in (survivors, lasting, present):
                members.discard(worker)
            cause = cause or Cause.LEAVE
    servers = {*filter(is_server, present)}
    if servers <= {*held_up}:  # a view in which all servers are leaving would give their blocks to the workers
        held_up = [worker for worker in held_up if worker not in servers or worker not in retained]
    if not {*held_up} <= {*view.leaving}:
        cause = cause or Cause.LEAVE  # the next view tells the others what to take over
    check_times = [judged_at, *hand_over_until, *(at for w, at in silent_from.items() if w not in out and now < at)]
    if cause is None:
        cause, blameless = _blameless(cluster_state, view, observed, now, accused=judged_at is not None)
        check_times.append(blameless)
    check_at = min((at for at in check_times if at is not None), default=None)
    return _Change(out, cause, restart and cause is not None, check_at, tuple(held_up))


def _has_other(workers: Set[WorkerId], worker: WorkerId) -> bool:
    return len(workers) > (worker in workers)


def _hands_over_until(
    worker: WorkerId, present: set[WorkerId], cluster_state: ClusterState, observed: Observed, now: float
) -> float | None:
    """Return the time until which a leaving member stays in the view to hand its per-shard state to other members.

    An example of such state is the residual error of gradient compression. After SIGTERM the time is short, because the
    state is not worth the risk of SIGKILL.

    Return None if the member should not wait: it has no such state, nobody stays to receive it, nobody is training, or
    the time is up.

    Even if all members are leaving, there can be a receiver. A member that will not be replaced stays and keeps the
    state until the replacement of `worker` has arrived.
    """
    received = observed.workers[worker]
    if not received.status.has_shard_state:
        return None
    trains = any(status.phase is Phase.TRAINING and not status.paused for status in observed.statuses(present))
    staying = [member for member in present if member != worker and not leaves(member, cluster_state, observed)]
    awaits_successor = _has_successor(worker, cluster_state) and not all(
        _has_successor(w, cluster_state) for w in present
    )
    if not trains or not (staying or awaits_successor):
        return None
    since = now if received.leaving_since is None else received.leaving_since
    until = since + cluster_state.job.grace_s / 4
    if cluster_state.must_leave(worker):  # it may have waited long for a member that stays
        arrivals = (observed.workers[member].phase_since for member in staying if member in observed.workers)
        until = max(since, min(arrivals, default=since)) + HAND_OVER_S
    return until if now < until else None


def _furthest(holders: set[WorkerId], observed: Observed) -> set[WorkerId]:
    """Return the workers in `holders` whose training state is up to date.

    A worker qualifies if it is at most one step behind the worker in `holders` that has completed the most steps.
    """
    applied = {status.worker: status.applied for status in observed.statuses(holders) if status.applied is not None}
    furthest = max(applied.values(), default=0)
    return {w for w, step in applied.items() if step >= furthest - 1}


def _decidable_pairs(links: BrokenLinks, observed: Observed, now: float) -> tuple[BrokenLinks, float | None]:
    """Return the broken links for which the leader can already decide whom to remove, and when to check the others.

    The decision about a member's links is postponed in two cases:

    * The member has just missed a heartbeat. The leader waits until it reports or misses another one. The leader itself
      may have been stalled and not have read the heartbeat yet, and would then remove a healthy member.
    * The member has just resumed after a silence. It gets time to reconnect, because the reports about its broken links
      date from that silence.
    """
    waits = {w: t for w in links if (t := doubtful_until(w, observed, now)) is not None}
    return without(links, {*waits}), min(waits.values(), default=None)


def _pair_losers(
    links: BrokenLinks,
    view: View,
    survivors: set[WorkerId],
    may_go: set[WorkerId],
    observed: Observed,
    now: float,
) -> Iterable[tuple[WorkerId, str]]:
    """Yield one member to remove, with the reason, from each pair that cannot reach each other.

    These criteria choose the member, in order of priority:

    1. Remove a *stale* member: one that is stopped or whose status is overdue.
    2. Keep a member with the only copy of some weights, because without it the job must return to a checkpoint.
    3. Keep a member on the larger side of a network partition.
    4. Remove the member with the most unreachable peers.
    5. Remove the member that joined last.

    `survivors` are the members that hold the training state, and the last of them is never removed. Its peer is removed
    instead. If that last survivor is stale, removing the peer would not help, so both stay for now.
    """
    survivors = set(survivors)
    stale = {w for w in links if is_stale(w, observed, now)}
    links = without(links, {w for w in stale if not _has_other(survivors, w)})
    seniority = {w: i for i, w in enumerate(view.workers) if w in links}
    gone = set[WorkerId]()
    order = {w: i for i, w in enumerate(sorted(links, key=worker_order))}
    spared = larger_sides(links, view)
    blocks = {w: s.owned for w in survivors if (s := observed.status(w)) and s.blocks is not None} if links else {}
    needed = sole_holders(blocks)

    def rank(worker: WorkerId, pairs: int) -> tuple[bool, bool, bool, int, int, WorkerId]:
        return worker not in stale, worker in needed, worker in spared, -pairs, -seniority[worker], worker

    candidates = sorted(rank(w, len(links[w])) for w in links)  # a heap; removals only move a candidate further back
    while candidates:
        loser = (queued := heapq.heappop(candidates))[-1]
        peers = links[loser] - gone
        if not (peers and loser in may_go and _has_other(survivors, loser)):
            continue
        if queued != rank(loser, len(peers)):
            heapq.heappush(candidates, rank(loser, len(peers)))
            continue
        gone.add(loser)
        survivors.discard(loser)
        if blocks.pop(loser, ""):
            needed |= sole_holders(blocks)
        ordered = sorted(peers, key=order.__getitem__)
        others = _listed(ordered, ", ", PEERS_LISTED_LIMIT)
        yield loser, f"{loser} and {others} cannot reach each other"


def _blameless(
    cluster_state: ClusterState, view: View, observed: Observed, now: float, *, accused: bool
) -> tuple[Cause | None, float | None]:
    """Decide whether to start a new view with the same members, because a link has failed but all members seem well.

    Return (Cause.BROKEN, None) to start the view now. Otherwise return None and the time at which to check again, if
    any. The leader waits a while after the failure, and doubles the wait with each such view in a row.

    It waits longer in two cases, because a member may yet prove to be at fault:

    * The flag `accused` is set: a member was reported as unreachable, and the leader may not have judged that yet.
    * Only one end of the link has reported. If a link fails in one direction, the end that reports first sees only a
      connection reset, and the other end knows the cause.
    """
    heard = filter(None, map(observed.workers.get, view.workers))
    since = [one.broken_since for one in heard if one.status.broken == view.number and one.broken_since is not None]
    if not since:
        return None, None
    in_a_row = 0
    for earlier in reversed([*(past.view for past in cluster_state.past_views), *cluster_state.views]):
        if earlier.cause is not Cause.BROKEN or earlier.at_step != view.at_step:
            break
        in_a_row += 1
    patience = min(BLAMELESS_S * 2**in_a_row, BLAMELESS_MAX_S)
    if accused or _unheard_ends(view, observed):
        patience = BLAME_S + observed.slack_s / 2
    due = min(since) + patience
    return (Cause.BROKEN, None) if now >= due else (None, due)


def _unheard_ends(view: View, observed: Observed) -> set[WorkerId]:
    """Return the members whose peers report a broken link to them, but that have not reported a failure themselves."""
    statuses = {status.worker: status for status in observed.statuses(view.workers) if status.view == view.number}
    named = {peer for s in statuses.values() if s.broken == view.number for peer in s.broken_peers}
    return {w for w in named & statuses.keys() if statuses[w].broken != view.number}


def install(
    cluster_state: ClusterState,
    members: tuple[ViewMember, ...],
    cause: Cause,
    reason: str,
    observed: Observed,
    wall: float,
    *,
    fresh: bool,
    joined: int = 0,
    rereads: bool = False,
    leaving: tuple[WorkerId, ...] = (),
    awaits_joiner: bool = False,
) -> ClusterState:
    """Return the cluster state with a new view of `members`, and with an entry about that view in its event log."""
    number = _next_number(cluster_state)
    point = reached(cluster_state, observed)
    workers = tuple(m.worker for m in members)
    begins = workers if number == 1 and not point.step else ()  # otherwise the job is resuming
    origin = begins if fresh else cluster_state.view.origin if cluster_state.view else ()
    view = View(
        number=number,
        members=members,
        cause=Cause.RESTART if fresh and number > 1 else cause,
        reason=reason,
        at_step=point.global_step,
        at_s=round(wall - cluster_state.started_at, 3),
        fresh=fresh,
        origin=origin,
        joined=joined,
        shards=(cluster_state.cut.shards if cluster_state.cut else cluster_state.job.shards) if fresh else 0,
        leaving=leaving,
        rereads=rereads,
        awaits_main=main_worker.is_awaited(cluster_state, workers),
        awaits_joiner=awaits_joiner,
        drained_servers=sum(map(is_server, cluster_state.drained)),
    )
    cluster_state = replace(cluster_state.with_view(view), reached=point.step, reached_evaluations=point.evaluations)
    text = f"view {number}: {', '.join(workers)} ({reason})"
    return cluster_state.with_event(
        wall, EventKind.VIEW, text, view=number, step=view.at_step, cause=view.cause.value, workers=workers
    )


def _next_number(cluster_state: ClusterState) -> ViewNumber:
    last = 0 if cluster_state.view is None else cluster_state.view.number
    return ViewNumber(max(last, cluster_state.forgotten[1] if cluster_state.forgotten is not None else 0) + 1)


def form(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Record that all members of the current view hold the training state, once that is known.

    The view is then called *formed*. If it starts from an older state than the job had reached, the lost steps are
    counted.
    """
    view = cluster_state.view
    if view is None or cluster_state.formed == view.number:
        return cluster_state
    opened = {status.worker: status for status in observed.statuses(view.workers) if status.opened == view.number}
    first = view.number == 1 and bool(view.origin)
    if not first and not any(opened):
        return cluster_state  # a leaving worker waits until a member has reported that it holds the state
    were_formed = {*cluster_state.formed_members}
    for worker in view.workers:
        reported = worker in opened
        if not (first or reported or (not view.fresh and worker in were_formed)):
            return cluster_state
    lost = 0
    point = TrainingPoint(cluster_state.reached, cluster_state.reached_evaluations)
    if cluster_state.may_have_lost_steps:
        begins = min(map(_begins, opened.values()))
        lost = max(0, point.global_step - begins.global_step)
        point = begins
    is_rollback = cluster_state.is_rolling_back  # which has its own event
    cluster_state = replace(
        cluster_state,
        formed=view.number,
        formed_members=view.workers,
        lost_steps=cluster_state.lost_steps + lost,
        reached=point.step,
        reached_evaluations=point.evaluations,
    )
    if lost and not is_rollback:
        text = f"all workers that had the newest state have died: {lost} steps are lost and computed again"
        cluster_state = cluster_state.with_event(wall, EventKind.LOST, text, view=view.number, cause="last-replica")
    text = f"view {view.number} is formed"
    cause = "complete" if view.slots >= cluster_state.wanted_slot_set else None
    return cluster_state.with_event(wall, EventKind.FORMED, text, view=view.number, cause=cause, lost_steps=lost)


def _begins(status: WorkerStatus) -> TrainingPoint:
    """Return the step at which a member began to train in its current view."""
    if status.opened_step is None:
        return training_point_of(status)
    return TrainingPoint(status.opened_step, status.opened_evaluations)
