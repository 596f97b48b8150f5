"""The leader's rules for ``--recut-after``, which splits batches into fewer shards while workers are missing.

The worker with the most shards determines how long a step takes. So once workers have been missing for a while, the
leader requests a shard count that divides evenly among the remaining workers. When the workers are back, it requests
the original (*full*) count. As with any change of the shard count, the members agree on the step at which they switch.

With fewer shards, each shard is larger, so a pass may run out of memory. The exception ends the worker's script, and
usually does so on all members at once. So the job must *fall back* to the full count without any running script:

1. The worker keeps the training state from the start of the step, stops computing, and reports a `Fallback`. No member
   applies the step, because the result for one shard is missing.
2. The leader requests the full count, and never requests the failed count again. Before it replaces the worker, it
   starts a new view that still includes it. The worker's first message in that view informs all members.
3. From these first messages, all members derive that the unfinished step uses the full count (`view_plan.make_plan`),
   and record that in their training state. Their scripts have already begun the step with the larger shards, so they
   stop computing too (`stepper_tasks.FallBack`).
4. These members are replaced one at a time. In a job with at least three slots, two workers therefore always hold the
   training state. The replacements copy that state, and compute the step after the last old member has left.

Correctness does not depend on the leader. Members compute a step only with the shard count on which their view has
agreed, and a training state always records the counts that have produced it. If all members that know of a fallback
die, the others continue with the larger shards. They either finish the step or fall back themselves.
"""

from collections.abc import Set
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure, IncarnationState, Recutting, replace_if_changed
from orch_core.contracts.cursor import Resharding
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import WorkerId, slot_and_incarnation, workers_in
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader.failure_detector import Observed, is_regular

HOLDERS = 2  # members that hold the state at any time during a fallback, so that one may die
HOLDING_S = 120.0  # the longest that more than one waits for a replacement, which may need the slot of one of them
STRANDED = (
    "a pass has run out of memory with the larger shards of --recut-after, and the only worker cannot be replaced "
    "without a checkpoint: leave out that option or --checkpoint off"
)
IRREGULAR = (
    "batches keep their {shards} shards despite --recut-after: the script's epochs are irregular, so no new worker "
    "could repeat a step that runs out of memory"
)


def even_shards(full: int, workers: int) -> int:
    """Return the highest shard count, up to `full`, that gives each of `workers` workers the same number of shards.

    If there are more workers than `full`, the result is `full`.
    """
    return full if workers >= full else full - full % workers


def recut(cluster_state: ClusterState, observed: Observed, wall: float) -> tuple[ClusterState, float | None]:
    """Request fewer shards per batch while workers are missing, and the original number when they are back.

    Returns the cluster state and the Unix time at which to check again.
    """
    job = cluster_state.job
    record = cluster_state.recutting
    if record is None or job.recut_after_s is None:
        return cluster_state, None
    if not (workers := workers_in(w for w in cluster_state.living_members if not cluster_state.must_leave(w))):
        return cluster_state, None
    if cluster_state.view is not None and cluster_state.view.awaits_main:  # fewer shards would not shorten the pause
        return replace_if_changed(cluster_state, recutting=replace(record, missing_since=None)), None
    wanted = even_shards(record.shards, workers) if workers < record.workers else record.shards
    if record.too_few < wanted < record.shards and not is_regular(observed.statuses(cluster_state.living_members)):
        record = replace(record, too_few=record.shards)
        cluster_state = cluster_state.with_event(wall, EventKind.RECUT, IRREGULAR.format(shards=record.shards))
    wanted = wanted if wanted > record.too_few else record.shards
    if wanted < _requested(cluster_state):
        since = wall if record.missing_since is None else record.missing_since
        if wall < (due := since + job.recut_after_s):
            return replace_if_changed(cluster_state, recutting=replace(record, missing_since=since)), due
    cluster_state = replace_if_changed(cluster_state, recutting=replace(record, missing_since=None))
    if wanted == _requested(cluster_state):
        return cluster_state, None
    text = f"each batch is now cut into {wanted} shards, for {workers} of {record.workers} workers"
    return _request(cluster_state, wanted).with_event(wall, EventKind.RECUT, text), None


def scaled(cluster_state: ClusterState, workers: int) -> ClusterState:
    """Record that the user has scaled the job to `workers` workers, and return the new cluster state.

    ``--recut-after`` reduces the shard count while workers are missing. It must not count workers that the user has
    removed on purpose as missing.
    """
    if (record := cluster_state.recutting) is None:
        return cluster_state
    shards = record.shards if cluster_state.job.fixed_shards else workers
    return replace_if_changed(cluster_state, recutting=replace(record, workers=workers, shards=shards))


def fall_back(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Return to the original shard count if a worker has run out of memory with fewer, larger shards.

    Workers that have begun the step with the larger shards cannot finish it, so they are replaced.
    """
    for worker, received in observed.workers.items():
        if (fallback := received.status.fallback) is None:
            continue
        slot = cluster_state.slot_of.get(worker)
        record = cluster_state.recutting
        if slot is not None and slot.state is not IncarnationState.GONE and not cluster_state.must_leave(worker):
            cluster_state = replace(cluster_state, draining=(*cluster_state.draining, worker))
        if record is not None and fallback.too_few > record.too_few:
            cluster_state = _rule_out(cluster_state, record, fallback.too_few)
            text = (
                f"{worker} ran out of memory with {fallback.too_few} shards: the job returns to {record.shards}, and "
                f"new workers repeat step {received.status.global_step}"
            )
            cluster_state = cluster_state.with_event(
                wall, EventKind.RECUT, text, worker, step=received.status.global_step
            )
    return cluster_state


def end_if_stranded(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """End the job if its only member has run out of memory after ``--recut-after`` made the shards larger.

    That member cannot compute any more. The job is not ended if the member can still pass on its training state, either
    through a checkpoint or to a new worker in another slot.
    """
    members = cluster_state.living_members
    status = observed.status(members[0]) if len(members) == 1 else None
    if status is None or status.fallback is None or cluster_state.job.checkpoint:
        return cluster_state
    if cluster_state.stop:  # agents start no more workers
        return replace(cluster_state, status=JobStatus(cluster_state.stop))
    if cluster_state.wanted_slots != (slot_and_incarnation(status.worker)[0],):
        return cluster_state
    return replace(cluster_state, failure=Failure(status.worker, "script", STRANDED, step=status.global_step, at=wall))


def stays_until(
    worker: WorkerId, survivors: Set[WorkerId], cluster_state: ClusterState, observed: Observed, now: float
) -> float | None:
    """Return until when a member stays in the view after a step has run out of memory, or None if it need not stay.

    Such a member can no longer compute. It stays to tell the other members that the step needs smaller shards, and to
    keep a spare copy of the training state until replacements have it.

    `survivors` are the members that are known to hold the training state and that will be in the next view.
    """
    received = observed.workers.get(worker)
    view = cluster_state.view
    if received is None or received.status.fallback is None or view is None:
        return None
    until = (now if received.leaving_since is None else received.leaving_since) + HOLDING_S
    if now >= until:
        return None
    working = [status for status in observed.statuses(survivors) if status.fallback is None]
    if not received.status.fallback.is_adopted or any(status.opened != view.number for status in working):
        return until  # a member in a long pass adopts the plan only afterwards
    record = None if cluster_state.stop else cluster_state.recutting
    holders = 1 if record is None else min(record.holders, len(cluster_state.wanted_slots) - 1)
    is_spare = len(survivors) - (worker in survivors) >= holders
    return None if is_spare or any(status.entered is not None for status in working) else until  # they wait for it


def _rule_out(cluster_state: ClusterState, record: Recutting, too_few: int) -> ClusterState:
    """Request the job's original shard count, after fewer and larger shards have made a pass run out of memory.

    `too_few` is the shard count that has failed. It is recorded so that the leader does not try it again.
    """
    in_use = sum(
        slot_and_incarnation(worker)[0] in cluster_state.wanted_slot_set for worker in cluster_state.living_members
    )
    holders = max(1, min(HOLDERS, in_use - 1))  # one slot must be free for a replacement
    record = replace(record, too_few=too_few, holders=holders, missing_since=None)
    return _request(replace(cluster_state, recutting=record), record.shards)


def _requested(cluster_state: ClusterState) -> int:
    return cluster_state.job.shards if cluster_state.cut is None else cluster_state.cut.shards


def _request(cluster_state: ClusterState, shards: int) -> ClusterState:
    number = 0 if cluster_state.cut is None else cluster_state.cut.number
    return replace(cluster_state, cut=Resharding(number + 1, shards))
