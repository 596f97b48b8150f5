"""The leader's rules for detecting that a worker's GPU or other device hangs, and for replacing that worker.

Each worker reports how long its device has had work and completed none (`worker.stall_clock`). That time is zero
while the script runs on the CPU, and starts again whenever a busy device makes progress. The worker measures it, so a
change of the leader does not reset it. A device *hangs* when the time exceeds the longest of

* `JobSpec.device_patience_s`, or three times that until the worker has completed two steps, because the driver may
  compile kernels,
* 20 typical steps of the job, and
* ``--step-timeout``.

The worker of a hung device is replaced, even if no other worker is waiting for it or the view is still starting. In two
cases the hang is only reported. One is ``--step-timeout off``. The other is that the worker has the only copy of some
training progress, and the job has no checkpoint.

A member that waits in a collective operation is never blamed, because any other member may be the cause. If a
collective hangs and no member can be blamed, the leader starts a new view with the same members. That aborts the
collective. The members repeat the step over their direct links, where a hung device blocks only its own worker.

A script or its data can also hang a healthy device. So the job fails, with a failure of the kind "poison", if the same
shard of one step hangs

* the devices of three slots,
* a device three times, although the job has returned to a checkpoint in between, or
* the devices of two slots, and replacing the second worker would lose training state.
"""

from collections.abc import Iterator, Set
from enum import StrEnum

from orch_core.contracts.cluster_state import ClusterState, Failure, IncarnationState, Stuck
from orch_core.contracts.ids import WorkerId, slot_and_incarnation
from orch_runtime.messages.status import WorkerStatus
from orch_runtime.protocol.leader.failure_detector import Observed, holds_state, is_stale
from orch_runtime.protocol.leader.worker_lifecycle import POISON_DEATHS
from orch_runtime.protocol.sharding.optimizer_holders import lost, nothing

PATIENCE_STEPS = 20
FIRST_STEPS_FACTOR = 3
STALLED_S = 2.0  # a device that has made no progress for this long may be hanging


class Outcome(StrEnum):
    """The leader's response to a worker that makes no progress, such as waiting for it or replacing it."""

    WAITED_FOR = "waited-for"  # it may only be slow; all other outcomes are those of a hang
    REPLACED = "replaced"
    RESTARTED = "restarted"
    KEPT = "kept"
    TURNED_OFF = "turned-off"

    @property
    def kills(self) -> bool:
        return self in (Outcome.REPLACED, Outcome.RESTARTED)


def stalled_s(status: WorkerStatus) -> float:
    """Return for how many seconds a worker's device has had work and completed none of it.

    This is 0 during a collective operation, where the device may be waiting for another worker.
    """
    return 0.0 if status.in_collective else status.device_wait_s


def watched(cluster_state: ClusterState) -> list[WorkerId]:
    """Return the workers whose devices are checked for hangs: live members, and workers that are about to join."""
    waits = (IncarnationState.STARTING, IncarnationState.READY)
    joiners = [p.worker for p in cluster_state.places if p.state in waits and p.worker not in cluster_state.dead_set]
    return list(dict.fromkeys((*cluster_state.living_members, *joiners)))


def step_s(cluster_state: ClusterState, observed: Observed) -> float:
    """Return the duration of a typical step on the slowest member, or 0 if none has measured it."""
    speeds = [status.steps_per_s for status in observed.statuses(cluster_state.living_members) if status.steps_per_s]
    return 1 / min(speeds) if speeds else 0.0


def limit_s(status: WorkerStatus, cluster_state: ClusterState, step_s: float) -> float:
    """Return for how many seconds a worker's device may make no progress before the leader considers it hung."""
    job = cluster_state.job
    least_s = job.device_patience_s * (1 if status.steps_per_s else FIRST_STEPS_FACTOR)
    return max(least_s, job.step_timeout_s or 0.0, PATIENCE_STEPS * step_s)


def judge(cluster_state: ClusterState, observed: Observed, now: float) -> Iterator[tuple[WorkerId, Outcome]]:
    """Yield (worker, the leader's response) for each worker whose device hangs.

    A worker is omitted while it is unclear whether healthy members have a copy of its training state.
    """
    stalled = [status for status in observed.statuses(watched(cluster_state)) if stalled_s(status) >= STALLED_S]
    typical_s = step_s(cluster_state, observed) if stalled else 0.0
    hung = {
        status.worker: status
        for status in stalled
        if stalled_s(status) >= limit_s(status, cluster_state, typical_s) and not is_stale(status.worker, observed, now)
    }
    if not hung:
        return
    others = [worker for worker in cluster_state.living_members if worker not in hung]
    reporting = [status for status in observed.statuses(others) if not is_stale(status.worker, observed, now)]
    working = [s for s in reporting if stalled_s(s) < STALLED_S]
    view = cluster_state.view
    were_formed = {*cluster_state.formed_members}
    held = {
        s.owned
        for s in working
        if view and holds_state(s.worker, observed) and (s.worker in were_formed or s.opened == view.number)
    }
    for worker in hung:
        if (outcome := _outcome(hung[worker], held, cluster_state, all_work=len(working) == len(others))) is not None:
            yield worker, outcome


def _outcome(status: WorkerStatus, held: Set[str], cluster_state: ClusterState, *, all_work: bool) -> Outcome | None:
    """Decide what happens to a worker whose device hangs, or return None if that cannot be decided yet.

    The decision depends on whether training state would be lost with the worker. Each string in `held` encodes which
    parts of the optimizer state a healthy member has (`WorkerStatus.owned`). `all_work` is true if every member is
    known to be healthy, apart from those whose devices hang.
    """
    if cluster_state.job.step_timeout_s == 0:
        return Outcome.TURNED_OFF
    view = cluster_state.view
    if view is None or status.worker not in view.worker_set or status.applied is None:
        return Outcome.REPLACED
    if held and not (status.owned and lost((nothing(status.owned), *held))):
        return Outcome.REPLACED
    if not all_work:
        return None  # one of the others may turn out to have the state, or to hang too
    can_restart = cluster_state.named_checkpoints or cluster_state.resumed_at or status.applied < 0
    return Outcome.RESTARTED if can_restart else Outcome.KEPT


def poison(entry: Stuck, cluster_state: ClusterState) -> Failure | None:
    """Return a failure for the job if the same shard has made devices hang repeatedly, and otherwise None.

    The data or the script is then the cause, so replacing workers does not help. `entry` is the newest hang.

    A device works asynchronously, so every shard that the worker computes in the step is a suspect. Hangs that were
    detected shortly before `entry` are ignored. When two devices hang at about the same time, the shards of the first
    move to the second, and would wrongly appear to have hung both.
    """
    before = [e for e in cluster_state.device_hangs if e.made == entry.made and e.at <= entry.at - entry.for_s / 2]
    for shard in entry.shards:
        hangs = [*(e for e in before if shard in e.shards), entry]
        slots = {slot_and_incarnation(e.worker)[0] for e in hangs}
        restarts = sum(e.outcome == Outcome.RESTARTED for e in hangs)
        is_last = entry.outcome == Outcome.KEPT and len(slots) > 1
        if is_last or max(len(slots), restarts) >= POISON_DEATHS:
            message = (
                f"the devices of {', '.join(e.worker for e in hangs)} hung one after another with shard {shard} of "
                f"step {entry.made}: check its samples, and the kernels that the script runs there"
            )
            return Failure(entry.worker, "poison", message, step=entry.made, shard=shard)
    return None
