"""Detection of workers that are slow or that hang, for example in a deadlock or an endless loop.

Such a worker still sends heartbeats, or is reported as busy. It is detected because *other members wait for it*: they
have finished their passes of the current step, while it makes no progress. User code may be slow on all members, so a
member's timer starts only when another member begins to wait.

By default, the timer restarts whenever one more member begins to wait, because an overloaded job is slow but still
advances. The default timeout is the longest of

* 10 s,
* 20 typical steps of the job, and
* the longest time that any waiting member has itself spent without progress since the previous step.

So if an evaluation between epochs takes minutes on all members, one member may take twice as long. A member that
exceeds the default timeout may still continue, so it is only reported as *slow*. It is reported again only if it causes
a much longer wait.

A member that exceeds the user's ``--step-timeout`` has *hung*. Its agent records its stack traces and kills it. No
training state is lost, because the waiting members have it too. The death counts against the shard that the worker was
computing, and repeated deaths in one shard fail the job (`worker_lifecycle._poison`). The job also fails if its last
member hangs in a shard in which another worker has hung, because no worker is left to continue.

With a framework such as Lightning, orch first tests whether the script's batches can be split into shards. Until that
test is over, one member has much more work than the others, and the typical duration of a step is unknown. That member
gets at least 10 minutes for each pass.

If *all* members hang, none waits for another and none counts as stuck. `orch run` then shows how long ago the last step
was, and where each worker is.

`device_hangs` detects a hung device even if no member is waiting, and by default replaces its worker.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from orch_core.contracts.cluster_state import (
    Cause,
    ClusterState,
    Failure,
    IncarnationState,
    Stuck,
    View,
    replace_if_changed,
)
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import Shard, Step, WorkerId
from orch_core.timeouts import scaled
from orch_runtime.messages.status import Phase, ProcessState, Stacks, WorkerStatus
from orch_runtime.protocol.leader import device_hangs
from orch_runtime.protocol.leader.device_hangs import PATIENCE_STEPS, STALLED_S, Outcome, stalled_s
from orch_runtime.protocol.leader.failure_detector import Heard, Observed, is_stale, reached
from orch_runtime.protocol.leader.views import install
from orch_runtime.protocol.leader.worker_lifecycle import DEATHS_KEPT

PATIENCE_S = scaled(10.0)
TRIAL_PATIENCE_S = 600.0
STACKS_S = 3.0  # if the agent has not sent the stacks by then, the event is published without them
# a wait is reported if it exceeds the last reported one by either
SLOWER_FACTOR = 10
SLOWER_S = 600.0

CONSEQUENCES = {
    Outcome.WAITED_FOR: "the others wait for it",
    Outcome.REPLACED: "it is killed and replaced",
    Outcome.RESTARTED: "it is killed, and the job goes back to its newest checkpoint, or to the start if it has none",
    Outcome.KEPT: (
        "it is not killed, because no working member has all of its state and there is no checkpoint; if the device "
        "does not recover, start the job again"
    ),
    Outcome.TURNED_OFF: "it is not replaced, because of --step-timeout off",
}

Where = tuple[Step, Shard | None]  # None: between two steps, `Step` is the next one


def report_stuck(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Add an event for each worker that was newly found to be slow or to hang.

    The event should include the worker's stack traces. So it is left to a later call until the traces have arrived, the
    worker has exited, or STACKS_S seconds have passed.
    """
    entries = []
    for entry in cluster_state.stuck:
        stacks, is_over = _stacks(entry, observed)
        if not entry.told and (is_over or wall - entry.at >= STACKS_S):
            entry = replace(entry, told=True, frame=stacks.frame)
            cluster_state = _with_event(cluster_state, entry, stacks, wall)
        entries.append(entry)
    return replace_if_changed(cluster_state, stuck=tuple(entries))


def find(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> tuple[ClusterState, float | None]:
    """Update the list of stuck workers. Return the cluster state and the time at which to check again.

    If a collective operation hangs, this also starts a new view in order to abort it. If several workers in turn hang
    while computing the same shard, this fails the job.
    """
    view = cluster_state.view
    known = cluster_state.stuck
    cluster_state = _record_device_kills(cluster_state)
    entries = {e.worker: e for e in known if _is_still_stuck(e, cluster_state, observed, now)}
    check_times = [now + e.at + STACKS_S - wall for e in entries.values() if not e.told]
    for worker, outcome in device_hangs.judge(cluster_state, observed, now):
        if worker not in entries or (entries[worker].device, entries[worker].outcome) != (True, outcome):
            entries[worker] = _entry(observed.workers[worker], outcome, now, wall, device=True)
    if view is not None and cluster_state.formed == view.number:
        outcome = Outcome.REPLACED if cluster_state.job.step_timeout_s else Outcome.WAITED_FOR
        reported = {} if outcome.kills else dict(cluster_state.slow_reports)
        for worker, overdue_at, device in _waited_for(cluster_state, view, observed, now):
            if worker in entries:
                continue
            due = max(overdue_at, observed.workers[worker].moved_at + next_report_s(reported.get(worker, 0.0)))
            if now < due:
                check_times.append(due)
                continue
            entries[worker] = _entry(observed.workers[worker], outcome, now, wall, device=device)
            if is_stale(worker, observed, now):  # it may have made further steps after its last status
                entries[worker] = replace(entries[worker], made=reached(cluster_state, observed).global_step)
        cluster_state, due_alone = _check_last_member(cluster_state, observed, now)
        check_times += [] if due_alone is None else [due_alone]
        cluster_state = _check_collective(cluster_state, view, observed, now, wall)
    for entry in entries.values():
        if entry.device and entry not in known and (entry.replaced or entry.outcome == Outcome.KEPT):
            failure = cluster_state.failure or device_hangs.poison(entry, cluster_state)
            cluster_state = replace_if_changed(cluster_state, failure=failure)
    return replace_if_changed(cluster_state, stuck=tuple(entries.values())), min(check_times, default=None)


def slow_for_s(cluster_state: ClusterState, observed: Observed, now: float) -> float:
    """Return for how many seconds the members have been waiting for a slow member, or 0 if none is slow.

    Repeated warnings about the same slow member are suppressed, but this function measures those waits too.
    """
    view = cluster_state.view
    if view is None or cluster_state.formed != view.number:
        return 0.0
    if all(now < overdue_at for _, overdue_at, _ in _waited_for(cluster_state, view, observed, now)):
        return 0.0
    return now - max(received.moved_at for worker in view.workers if (received := observed.workers.get(worker)))


def next_report_s(reported_s: float) -> float:
    """Return how long a slow worker must delay the others before it is reported again.

    `reported_s` is the delay in the previous report. The limit grows, so that the user is not warned at every step.
    """
    return min(SLOWER_FACTOR * reported_s, reported_s + SLOWER_S)


def where(received: Heard[WorkerStatus], observed: Observed, now: float) -> Where | None:
    """Return the step and shard in which a worker is running user code, or None if it waits or is not training.

    If a running process has stopped sending statuses, it is assumed to be in user code that holds the GIL, even if it
    last reported that it was waiting. A worker in a collective operation counts as waiting even during a pass, because
    a gradient exchange that overlaps with the backward pass can block that pass.
    """
    status = received.status
    if status.phase is not Phase.TRAINING or status.applied is None or status.left is not None:
        return None
    waits = status.paused or status.in_collective or (status.computing is None and status.entered is not None)
    if waits and not _is_unresponsive(status.worker, observed, now):
        return None
    return Step(status.applied + 1), status.computing


def _is_unresponsive(worker: WorkerId, observed: Observed, now: float) -> bool:
    reported = observed.report(worker)
    return reported is not None and reported[0].state is ProcessState.RUNNING and is_stale(worker, observed, now)


def _waited_for(
    cluster_state: ClusterState, view: View, observed: Observed, now: float
) -> Iterator[tuple[WorkerId, float, bool]]:
    """Yield each member for which other members are waiting in the current step.

    Each item is (member, time at which it counts as stuck, whether its device is the cause).
    """
    living = [observed.workers[worker] for worker in cluster_state.living_members if worker in observed.workers]
    in_script = {h.status.worker for h in living if where(h, observed, now) is not None}
    idle = [h for h in living if h.status.worker not in in_script and stalled_s(h.status) < STALLED_S]
    by_step: dict[Step, tuple[bool, float, float]] = {}  # whether others wait in it, since when, and the patience
    for received in living:
        status = received.status
        is_in_script = received.status.worker in in_script
        if status.applied is None or not (is_in_script or stalled_s(status) >= STALLED_S):
            continue
        if (step := Step(status.applied + 1)) not in by_step:
            others = [other for other in idle if _has_entered(other.status, view, step)]
            began = [other.moved_at for other in others] or [0.0]
            since = min(began) if cluster_state.job.step_timeout_s else max(began)
            by_step[step] = bool(others), since, _patience_s(cluster_state, others)
        waiting, waiting_since, patience_s = by_step[step]
        if waiting and (is_in_script or stalled_s(status) >= patience_s):
            since = max(received.moved_at, waiting_since)
            allowed_s = max(patience_s, TRIAL_PATIENCE_S) if status.in_trial else patience_s
            yield status.worker, since + allowed_s, stalled_s(status) >= max(STALLED_S, patience_s / 2)


def _has_entered(status: WorkerStatus, view: View, step: Step) -> bool:
    """Return whether a member's `status` shows that it is training in `view` and has reached `step`.

    The result is False if the member has reported a broken link in that view.
    """
    is_in = status.phase is Phase.TRAINING and status.view == view.number and status.broken != view.number
    if (view.awaits_main or view.awaits_joiner) and status.paused:  # the new worker can join only when all have paused
        return is_in
    return is_in and status.entered is not None and status.entered >= step


def _is_idle(progress: Heard[WorkerStatus], observed: Observed, now: float) -> bool:
    """Return whether a member is neither running user code nor waiting for its own device."""
    return where(progress, observed, now) is None and stalled_s(progress.status) < STALLED_S


def _patience_s(cluster_state: ClusterState, waiting: Sequence[Heard[WorkerStatus]]) -> float:
    if cluster_state.job.step_timeout_s:
        return cluster_state.job.step_timeout_s
    steps_s = [PATIENCE_STEPS / h.status.steps_per_s for h in waiting if h.status.steps_per_s]
    return max([PATIENCE_S, *steps_s, *(h.longest_s for h in waiting)])


def _entry(progress: Heard[WorkerStatus], outcome: Outcome, now: float, wall: float, *, device: bool) -> Stuck:
    status = progress.status
    return Stuck(
        worker=status.worker,
        step=Step(0 if status.applied is None else status.applied + 1),
        shard=status.computing,
        at=wall,
        for_s=status.device_wait_s if device else round(now - progress.moved_at, 1),
        replaced=outcome.kills,
        made=status.global_step,
        device=device,
        shards=status.shards,
        outcome=outcome.value,
    )


def _is_still_stuck(entry: Stuck, cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    is_member = cluster_state.view is not None and entry.worker in cluster_state.view.worker_set
    slot = cluster_state.slot_of.get(entry.worker)
    joins = entry.device and slot is not None and slot.state in (IncarnationState.STARTING, IncarnationState.READY)
    if entry.worker in cluster_state.dead_set or not (is_member or joins):
        return False
    received = observed.workers.get(entry.worker)
    if received is None:  # it has not reported to a new leader yet
        return True
    if entry.device:
        return stalled_s(received.status) >= STALLED_S
    return where(received, observed, now) == (entry.step, entry.shard)


def _record_device_kills(cluster_state: ClusterState) -> ClusterState:
    """Remember the workers that were killed because their devices hung, once they are gone.

    `ClusterState.device_hangs` keeps them, so that a shard that hangs one device after another can be recognized.
    """
    to_kill = [entry for entry in cluster_state.stuck if entry.device and entry.replaced]
    watched = {*device_hangs.watched(cluster_state)} if to_kill else set()
    gone = [entry for entry in to_kill if entry.worker not in watched]
    return replace_if_changed(cluster_state, device_hangs=(*cluster_state.device_hangs, *gone)[-DEATHS_KEPT:])


def _check_collective(
    cluster_state: ClusterState, view: View, observed: Observed, now: float, wall: float
) -> ClusterState:
    """Abort a collective operation that hangs although no member is late for it.

    To do so, the leader starts a new view with the same members, who then repeat the step.
    """
    members = [received for worker in view.workers if (received := observed.workers.get(worker)) is not None]
    inside = [
        status for status in observed.statuses(view.workers) if status.in_collective and status.view == view.number
    ]
    if not inside or len(members) < len(view.workers) or cluster_state.job.step_timeout_s == 0:
        return cluster_state
    if not all(_is_idle(h, observed, now) and not is_stale(h.status.worker, observed, now) for h in members):
        return cluster_state
    waited_s = min(now - max(received.moved_at for received in members), max(status.device_wait_s for status in inside))
    if waited_s < device_hangs.limit_s(inside[0], cluster_state, device_hangs.step_s(cluster_state, observed)):
        return cluster_state
    reason = f"a collective has made no progress for {waited_s:.0f} s, so it is aborted"
    return install(cluster_state, view.members, Cause.BROKEN, reason, observed, wall, fresh=False, leaving=view.leaving)


def _check_last_member(
    cluster_state: ClusterState, observed: Observed, now: float
) -> tuple[ClusterState, float | None]:
    """Fail the job if its only remaining member hangs in the same shard and step as an earlier worker did.

    The shard's data or the script is then the likely cause. A member counts as hung after ``--step-timeout``. Returns
    the cluster state and the time at which to check again.
    """
    living = cluster_state.living_members
    received = observed.workers.get(living[0]) if len(living) == 1 else None
    location = where(received, observed, now) if received is not None else None
    timeout_s = cluster_state.job.step_timeout_s
    if received is None or location is None or not timeout_s:
        return cluster_state, None
    global_step = received.status.global_step
    shard = location[1]
    earlier = [d.worker for d in cluster_state.deaths if d.stuck and (d.step, d.shard) == (global_step, shard)]
    if not earlier:
        return cluster_state, None
    if now < received.moved_at + timeout_s:
        return cluster_state, received.moved_at + timeout_s
    message = (
        f"{living[0]}, the last worker that has the state, hangs in shard {shard} of step {global_step}, as "
        f"{', '.join(earlier)} did: check its samples, and what the script waits for there"
    )
    return replace(cluster_state, failure=Failure(living[0], "poison", message, step=global_step, shard=shard)), None


def _stacks(entry: Stuck, observed: Observed) -> tuple[Stacks, bool]:
    """Return the stack traces of a stuck worker, and whether the wait for them is over.

    They are empty if the worker's agent has sent none.
    """
    empty = Stacks(entry.step, entry.shard)
    reported = observed.report(entry.worker)
    if reported is None:
        return empty, False
    stacks = reported[0].stacks
    if stacks is not None and (stacks.step, stacks.shard) == (entry.step, entry.shard):
        return stacks, True
    return empty, reported[0].state is ProcessState.EXITED


def _with_event(cluster_state: ClusterState, entry: Stuck, stacks: Stacks, wall: float) -> ClusterState:
    """Return the cluster state with an event that tells the user about a worker that makes no progress.

    The event's kind is `slow` if the leader has decided to wait for the worker, and `stuck` if it considers the worker
    hung.
    """
    default = Outcome.REPLACED if entry.replaced else Outcome.WAITED_FOR  # for the states of earlier releases
    outcome = next((candidate for candidate in Outcome if candidate == entry.outcome), default)
    if outcome is Outcome.WAITED_FOR:
        kind = EventKind.SLOW
        cause = "device" if entry.device else "script"
        others = [report for report in cluster_state.slow_reports if report[0] in cluster_state.slot_of]
        reported = dict(others) | {entry.worker: entry.for_s}
        cluster_state = replace(cluster_state, slow_reports=tuple(reported.items()))
    else:
        kind = EventKind.STUCK
        cause = ("device-hang" if entry.device else "hang") + ("" if outcome.kills else "-kept")
    step, shard = (stacks.note.step, stacks.note.shard) if stacks.note is not None else (entry.made, entry.shard)
    text = _text(entry, outcome, step, shard)
    slot = cluster_state.slot_of.get(entry.worker)
    host = slot.host if slot is not None and slot.host else None
    return cluster_state.with_event(
        wall, kind, text, entry.worker, step=step, stacks=stacks.text, host=host, cause=cause
    )


def _text(entry: Stuck, outcome: Outcome, step: int, shard: Shard | None) -> str:
    subject = f"the device of {entry.worker}" if entry.device else entry.worker
    location = f"in shard {shard} of step {step}" if shard is not None else f"before step {step}"
    location = f"in step {step}" if entry.device else location
    end = f"{f', at {entry.frame}' if entry.frame else ''}: {CONSEQUENCES[outcome]}"
    if outcome is Outcome.WAITED_FOR:
        return f"{subject} is slow {location} (at least {int(entry.for_s)} s){end}"
    return f"{subject} has hung {location} for {entry.for_s:.0f} s{end}"
