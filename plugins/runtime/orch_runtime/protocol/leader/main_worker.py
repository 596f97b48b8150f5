"""The leader's rules for scripts in which only the main worker (slot w0, like rank 0) saves or logs.

If the script saves or logs during training, the members pause while the main worker is missing (`View.awaits_main`).
They finish a step only if they have already agreed to apply it. So the main worker misses at most the code between two
steps, and its replacement makes up for that: by itself under a framework, and otherwise through `missed_work`.

The job never ends training without waiting for the main worker. If the main worker dies after training, all workers
restart from the final checkpoint and run the rest of the script again.
"""

from collections.abc import Iterable
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure, Finished, MainDuties, replace_if_changed
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, WorkerId, slot_and_incarnation
from orch_runtime.protocol.checkpoint.names import step_and_view
from orch_runtime.protocol.leader import replacement_limit
from orch_runtime.protocol.leader.failure_detector import STALL_S, Observed, silent_at
from orch_runtime.protocol.leader.rollback import roll_back

REPEATS_END = "the main worker has not completed the script"
END_REPEATS = 3  # at most
INCOMPLETE = (
    f"the main worker, {MAIN}, has not completed the script, so files that only it writes may be missing: run the job "
    "again with --resume"
)


def take_in(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Record in the cluster state whether the script has code that only the main worker (slot w0, like rank 0) runs.

    An example is code that saves the model. Workers detect such code, and report it in their status messages.
    """
    statuses = (received.status for received in observed.workers.values())
    reported = (
        s.main_duties for s in statuses if s.main_duties is not None and s.generation == cluster_state.generation
    )
    duties = max(reported, default=cluster_state.main_duties)
    if not cluster_state.is_rolling_back:  # otherwise the code may have changed
        duties = max(duties, cluster_state.main_duties)  # the worker that has found them may be gone
    return replace_if_changed(cluster_state, main_duties=duties)


def is_missing(cluster_state: ClusterState, workers: Iterable[WorkerId]) -> bool:
    """Return whether the job should have a main worker (slot w0, like rank 0), but none is among `workers`."""
    return MAIN in cluster_state.wanted_slot_set and all(slot_and_incarnation(worker)[0] != MAIN for worker in workers)


def is_awaited(cluster_state: ClusterState, workers: Iterable[WorkerId]) -> bool:
    """Return whether `workers` must pause training because the main worker (slot w0, like rank 0) is not among them.

    They pause if the script relies on the main worker to save or log during training.
    """
    pauses = cluster_state.main_duties is MainDuties.TRAINING and cluster_state.job.main_timeout_s > 0
    return pauses and is_missing(cluster_state, workers)


def is_paused(cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether a member has paused training to wait for a new main worker (slot w0).

    If the script cannot take in new workers in the middle of an epoch, the members pause only at the epoch's end.
    """
    if cluster_state.view is None or not cluster_state.view.awaits_main:
        return False
    return any(status is not None and status.paused for status in map(observed.status, cluster_state.living_members))


def limit_wait(
    cluster_state: ClusterState, observed: Observed, wall: float, *, trained: bool
) -> tuple[ClusterState, float | None]:
    """Report that the job waits for a new main worker, and stop the job if none can start in time.

    Returns the cluster state and the Unix time at which the wait times out.
    """
    view = cluster_state.view
    limit_s = cluster_state.job.main_timeout_s
    waits = view is not None and (view.awaits_main or (trained and is_missing(cluster_state, view.workers)))
    if not waits or cluster_state.is_ending:
        return _end_wait(cluster_state, wall), None
    if (since := cluster_state.main_awaited_at) is None:
        if not (trained or is_paused(cluster_state, observed)):
            return cluster_state, None
        cluster_state = replace(cluster_state, main_awaited_at=wall)
        since = wall
        if not trained:
            text = (
                f"training waits for a new {MAIN}, because the script tests for the main process or writes only there"
            )
            cluster_state = cluster_state.with_event(
                wall, EventKind.WAITING, f"{text} (see --main-timeout)", cause="main-worker"
            )
    if (failure := replacement_limit.exhausted(cluster_state).get(MAIN)) is not None:
        return replacement_limit.give_up(cluster_state, failure, "no new main worker can start", wall), None
    if not limit_s:
        return cluster_state, None
    due = since + limit_s - _waited_s(cluster_state)
    if wall < due:
        return cluster_state, due
    why = f"no new main worker has joined within {limit_s:g} s (--main-timeout)"
    failure = Failure(_newest(cluster_state), "exit", why, at=wall)
    return replacement_limit.give_up(cluster_state, failure, why, wall), None


def _end_wait(cluster_state: ClusterState, wall: float) -> ClusterState:
    """Record that the job no longer waits for a main worker, and for how long it has waited at the current step."""
    if cluster_state.main_awaited_at is None:
        return cluster_state
    waited_s = _waited_s(cluster_state) + wall - cluster_state.main_awaited_at
    return replace(cluster_state, main_awaited_at=None, main_waited=(cluster_state.reached_step, waited_s))


def _waited_s(cluster_state: ClusterState) -> float:
    """Return for how long the job has waited for earlier main workers that were lost again before the next step.

    That time counts towards the timeout. Otherwise each new main worker would restart the timeout by joining, even if
    it then became unreachable or ran out of memory every time.
    """
    step, waited_s = cluster_state.main_waited or (None, 0.0)
    return waited_s if step == cluster_state.reached_step else 0.0


def owes_end(cluster_state: ClusterState) -> bool:
    """Return whether training is over, but the main worker (slot w0) has yet to run the rest of the script.

    This counts only if the script has code that no other worker runs, such as saving the model.
    """
    has_duties = cluster_state.finished is not None and bool(cluster_state.main_duties)
    return has_duties and is_missing(cluster_state, cluster_state.ended)


def missed_end(cluster_state: ClusterState, wall: float) -> Failure | None:
    """Return a failure if `orch stop --finish` has asked for the script's end, and that has not run completely."""
    lacks_main = bool(cluster_state.main_duties) and is_missing(cluster_state, cluster_state.ended)
    if cluster_state.runs_end and (lacks_main or not cluster_state.ended):
        return Failure(_newest(cluster_state), "exit", INCOMPLETE, at=wall)
    return None


def restarts_for_end(cluster_state: ClusterState) -> bool:
    """Return whether new workers are starting from the final checkpoint, only to run the rest of the script."""
    return cluster_state.is_rolling_back and cluster_state.rollbacks[-1].reason == REPEATS_END


def may_be_running(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether the main worker (slot w0) may still be running the script's code after training.

    A newly elected leader may have no report of it yet, and must not end the job for that reason.
    """
    is_alive = owes_end(cluster_state) and not is_missing(cluster_state, cluster_state.living_members)
    return is_alive and now <= max(observed.leading_since + STALL_S, silent_at(_newest(cluster_state), observed))


def wrong_end(cluster_state: ClusterState, result: Finished, wall: float) -> Failure | None:
    """Check that workers that were restarted after the end of training have finished at the original final step.

    If the main worker (slot w0) dies after training, all workers restart from the final checkpoint to run the rest of
    the script. They can finish at another step if they have loaded an older checkpoint instead. Return a failure in
    that case, and otherwise None.
    """
    last = cluster_state.rollbacks[-1] if cluster_state.rollbacks else None
    if last is None or last.reason != REPEATS_END or result.steps == last.step:
        return None
    message = f"new workers have ended after {result.steps} steps instead of {last.step}, and {INCOMPLETE}"
    return Failure(_newest(cluster_state), "exit", message, at=wall)


def make_up_end(cluster_state: ClusterState, wall: float, *, can_start: bool) -> ClusterState:
    """Respond to a main worker (slot w0) that has died after training, before the end of the script.

    If the script has code that only the main worker runs, new workers load the final checkpoint and run the code after
    training again. The job fails if that is impossible. If the script has no such code, the user only gets a warning.

    Call this once all workers have exited. Returns the new cluster state.
    """
    assert cluster_state.finished is not None
    if not cluster_state.main_duties:
        warned = replace(cluster_state, warnings=(*cluster_state.warnings, INCOMPLETE))
        return warned.with_event(wall, EventKind.INCOMPLETE, INCOMPLETE)
    finished = cluster_state.finished
    final = ("", *cluster_state.named_checkpoints)[-1]
    repeats = sum(rollback.reason == REPEATS_END for rollback in cluster_state.rollbacks)
    is_saved = bool(final) and step_and_view(final)[0] == finished.steps
    if not (can_start and is_saved and repeats < min(END_REPEATS, cluster_state.job.max_restarts)):
        return replace(cluster_state, failure=Failure(_newest(cluster_state), "exit", INCOMPLETE, at=wall))
    restarted = roll_back(replace(cluster_state, finished=None, ended=()), final, REPEATS_END, wall)
    if finished.stopped:  # the script has ended early, which its checkpoint may not show
        restarted = replace(restarted, end_at=0)
    return restarted.with_event(
        wall, EventKind.RESTART, f"{REPEATS_END}: new workers run its end again, from checkpoint {final}"
    )


def _newest(cluster_state: ClusterState) -> WorkerId:
    slot = cluster_state.slots_by_id.get(MAIN)
    return WorkerId(f"{MAIN}.1") if slot is None else slot.worker
