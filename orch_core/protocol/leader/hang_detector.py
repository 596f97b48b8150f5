"""Detection of workers that hang in user code: in a deadlock, an endless loop or a call that never returns.

Such a worker's process runs and its control thread responds, so it is neither dead nor silent. It is detected because
*others wait for it*: they have finished their passes of the open step, while it makes no progress in a pass or between
two steps. User code may be slow on all members, so a member's timer starts only when the first other member begins to
wait. By default the timeout is the longest of

* 10 s,
* 20 typical steps of the job, and
* the longest time that any waiting member has itself spent without progress since the previous step.

So if an evaluation between epochs takes minutes on all members, one member may take twice as long. With
``--step-timeout`` the user sets the timeout, and the member is replaced: its agent collects its stacks and kills it.
The waiting members hold the state, so its last holder is never killed. A worker killed this way counts like any other
death in that shard (`incarnations._poison`). If the last remaining member hangs in such a shard too, the job fails,
because no other worker could continue.

If *all* members hang, none waits for another and none counts as stuck. `orch run` then shows how long ago the last step
was, and where each worker is.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure, Stuck, View, amended
from orch_core.contracts.ids import Shard, Step, WorkerId
from orch_core.contracts.status import Phase, ProcessState, Stacks, WorkerStatus
from orch_core.protocol.leader.failure_detector import Heard, Observed, is_stale

PATIENCE_S = 10.0
PATIENCE_STEPS = 20
STACKS_S = 3.0  # if the agent has not sent the stacks by then, the event is published without them

Where = tuple[Step, Shard | None]  # None: between two steps, `Step` is the next one


def report_stuck(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Add an event for each newly stuck worker, once its stacks have arrived, it has exited or STACKS_S has passed."""
    entries = []
    for entry in cluster_state.stuck:
        stacks, is_over = _stacks(entry, observed)
        if not entry.told and (is_over or wall - entry.at >= STACKS_S):
            entry = replace(entry, told=True, frame=stacks.frame)
            text = _text(entry, stacks)
            cluster_state = cluster_state.told(wall, "stuck", text, entry.worker, step=entry.made, stacks=stacks.text)
        entries.append(entry)
    return amended(cluster_state, stuck=tuple(entries))


def find(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> tuple[ClusterState, float | None]:
    """Update the list of stuck workers. Return the cluster state and the time at which to check again."""
    view = cluster_state.view
    entries = [e for e in cluster_state.stuck if _is_still_stuck(e, cluster_state, observed, now)]
    check_times = [now + e.at + STACKS_S - wall for e in entries if not e.told]
    if view is not None and cluster_state.formed == view.number:
        for worker, due in _waited_for(cluster_state, view, observed, now):
            if any(e.worker == worker for e in entries):
                continue
            if now < due:
                check_times.append(due)
                continue
            entries.append(_entry(worker, cluster_state, observed, now, wall))
        cluster_state, due_alone = _check_last_member(cluster_state, view, observed, now)
        check_times += [] if due_alone is None else [due_alone]
    return amended(cluster_state, stuck=tuple(entries)), min(check_times, default=None)


def where(heard: Heard[WorkerStatus], observed: Observed, now: float) -> Where | None:
    """Return the step and shard in which a worker is running user code, or None if it waits or is not training.

    A running process that sends no status is assumed to be in a call that holds the GIL, whatever its last status
    shows.
    """
    status = heard.status
    if status.phase is not Phase.TRAINING or status.applied is None or status.left is not None:
        return None
    if status.computing is None and status.entered is not None and not _is_unresponsive(status.worker, observed, now):
        return None
    return Step(status.applied + 1), status.computing


def _is_unresponsive(worker: WorkerId, observed: Observed, now: float) -> bool:
    found = observed.report(worker)
    return found is not None and found[0].state is ProcessState.RUNNING and is_stale(worker, observed, now)


def _waited_for(
    cluster_state: ClusterState, view: View, observed: Observed, now: float
) -> Iterator[tuple[WorkerId, float]]:
    """Yield each member that is in user code while others wait for it, with the time at which it counts as stuck."""
    living = [h for w in view.workers if w not in cluster_state.dead and (h := observed.workers.get(w)) is not None]
    for heard in living:
        location = where(heard, observed, now)
        if location is None:
            continue
        waiting = [other for other in living if _waits_in(other, view, observed, now, location[0])]
        if waiting:
            since = max(heard.moved_at, min((other.moved_at for other in waiting), default=0.0))
            yield heard.status.worker, since + _patience_s(cluster_state, waiting)


def _waits_in(heard: Heard[WorkerStatus], view: View, observed: Observed, now: float, step: Step) -> bool:
    """Return whether a member has finished its passes of `step` and is waiting for the other members."""
    status = heard.status
    is_in = status.phase is Phase.TRAINING and status.view == view.number and status.broken != view.number
    is_there = status.entered is not None and status.entered >= step and status.computing is None
    return is_in and is_there and where(heard, observed, now) is None


def _patience_s(cluster_state: ClusterState, waiting: Iterable[Heard[WorkerStatus]]) -> float:
    if cluster_state.job.step_timeout_s is not None:
        return cluster_state.job.step_timeout_s
    steps_s = [PATIENCE_STEPS / h.status.steps_per_s for h in waiting if h.status.steps_per_s]
    return max([PATIENCE_S, *steps_s, *(h.longest_s for h in waiting)])


def _entry(worker: WorkerId, cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> Stuck:
    heard = observed.workers[worker]
    location = where(heard, observed, now)
    assert location is not None
    return Stuck(
        worker=worker,
        step=location[0],
        shard=location[1],
        at=wall,
        for_s=round(now - heard.moved_at, 1),
        replaced=cluster_state.job.step_timeout_s is not None,
        made=heard.status.made,
    )


def _is_still_stuck(entry: Stuck, cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    view = cluster_state.view
    if view is None or entry.worker not in view.workers or entry.worker in cluster_state.dead:
        return False
    heard = observed.workers.get(entry.worker)  # None: it has not reported to a new leader yet
    return heard is None or where(heard, observed, now) == (entry.step, entry.shard)


def _check_last_member(
    cluster_state: ClusterState, view: View, observed: Observed, now: float
) -> tuple[ClusterState, float | None]:
    """Fail the job if its last member exceeds the step timeout in a shard in which another worker hung before.

    Returns the cluster state and the time at which to check again.
    """
    living = [w for w in view.workers if w not in cluster_state.dead]
    heard = observed.workers.get(living[0]) if len(living) == 1 else None
    location = where(heard, observed, now) if heard is not None else None
    timeout_s = cluster_state.job.step_timeout_s
    if heard is None or location is None or timeout_s is None:
        return cluster_state, None
    global_step, shard = heard.status.made, location[1]
    earlier = [d.worker for d in cluster_state.deaths if d.stuck and (d.step, d.shard) == (global_step, shard)]
    if not earlier:
        return cluster_state, None
    if now < heard.moved_at + timeout_s:
        return cluster_state, heard.moved_at + timeout_s
    message = (
        f"{living[0]}, the last worker that has the state, hangs in shard {shard} of step {global_step}, as "
        f"{', '.join(earlier)} did: check its samples, and what the script waits for there"
    )
    return replace(cluster_state, failure=Failure(living[0], "poison", message, step=global_step, shard=shard)), None


def _stacks(entry: Stuck, observed: Observed) -> tuple[Stacks, bool]:
    """Return the stacks of a stuck worker, empty if its agent has sent none, and whether that result is final."""
    nothing = Stacks(entry.step, entry.shard)
    found = observed.report(entry.worker)
    if found is None:
        return nothing, False
    stacks = found[0].stacks
    if stacks is not None and (stacks.step, stacks.shard) == (entry.step, entry.shard):
        return stacks, True
    return nothing, found[0].state is ProcessState.EXITED


def _text(entry: Stuck, stacks: Stacks) -> str:
    step, shard = (stacks.note.step, stacks.note.shard) if stacks.note is not None else (entry.made, entry.shard)
    location = f"in shard {shard} of step {step}" if shard is not None else f"before step {step}"
    frame = f", at {entry.frame}" if entry.frame else ""
    end = "it is killed and replaced" if entry.replaced else "the others wait for it"
    return f"{entry.worker} has hung {location} for {entry.for_s:.0f} s{frame}: {end}"
