"""The leader's response when the members' training states differ: it rolls the job back to an earlier checkpoint.

Copying the majority's state to a corrupted member would not help, because all members have already used its gradients.

A difference has three possible causes:

1. A hardware fault has corrupted a state. That is unlikely to recur, so the rollback repairs the job.
2. The script computes different states on different workers. The same difference then appears again after the rollback,
   and the job fails.
3. The script has a variable, such as a counter, that orch does not copy to new workers. A replacement then drifts away
   from the older members. A rollback would hide this error: all workers would lose the variable's value, and would
   agree on wrong weights.

The leader suspects the third cause if states differ only between members that have started at different steps. It then
rolls back only if the difference is confined enough to be a flipped bit, and no longer reports the result as bit-exact.

The result is also not reported as bit-exact if a whole parameter differs and no majority of the members agrees on its
value. The script may then have changed that parameter once per process, which a rollback would hide too.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import chain

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_core.contracts.rollback import Comparisons, DivergenceDiagnosis, StateDifference
from orch_runtime.protocol.checkpoint import ancestry
from orch_runtime.protocol.checkpoint.names import step_and_view
from orch_runtime.protocol.leader.failure_detector import Observed, silent_at
from orch_runtime.protocol.leader.rollback import roll_back

IN_A_ROW = 3  # the rollback with this number is not tried
REPORTS_S = 15.0  # slightly longer than a member waits for its checkpoint before it reports a difference
NAMES_SHOWN = 4
FAULT_PIECES = 2  # a fault of the memory changes a few adjacent numbers
STATES_DIFFER = (
    "{} and {} ended with different states after step {step}: probably the script depends on a local loss, a clock or "
    "a counter; run with --check-every 1 to find the first step and tensor that differ"
)
COPIES_DIFFER = (
    "{} and {} had different copies of a table's rows after step {step}: check the memory of their hosts, and resume "
    "from an earlier checkpoint"
)
MAY_BE_SCRIPT = (
    "the job has rolled back after a difference throughout a parameter, which a script that uses a local loss or a "
    "counter of its own can cause as well as faulty hardware"
)
MAY_LACK_STATE = (
    "the job has rolled back after a difference between older and newer workers, which state that the script does not "
    "give to run.keep can cause as well as faulty hardware"
)


def respond(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Return the job to a checkpoint, or fail it, if a member reports that the members' training states differ."""
    if cluster_state.failure is not None or cluster_state.finished is not None or cluster_state.view is None:
        return cluster_state
    if cluster_state.forgotten is not None:
        return cluster_state  # `log_recovery` ends only when living members have answered, and a rollback leaves none
    reporters = [s for s in observed.of_generation(cluster_state.generation) if s.comparisons.difference is not None]
    if not reporters:
        return cluster_state
    members = cluster_state.living_members
    if any(worker not in observed.workers and now < silent_at(worker, observed) for worker in members):
        return cluster_state  # a new leader does not know yet when each member has started
    reported = filter(None, (status.comparisons.difference for status in reporters))
    # a member that has sent no digests names no entry
    difference = max(reported, key=lambda report: bool(report.entry))
    agreed_at = max(status.comparisons.agreed_at or GlobalStep(0) for status in reporters)
    may_write = {*members} - {status.worker for status in reporters}
    is_early = now < min(observed.workers[status.worker].moved_at for status in reporters) + REPORTS_S
    if may_write and is_early and not _checkpoint(cluster_state, agreed_at, observed):
        return cluster_state
    if may_write and is_early and len(_pieces(difference, observed)) == 1 and not _minority(difference, observed):
        return cluster_state  # a member of another group has yet to report its pieces
    return _heal(cluster_state, difference, agreed_at, observed, wall)


def compare_at_failure(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Record, after a worker has raised an error, whether all members still had the same training state.

    The failed worker waits for this result before it saves a checkpoint. If the states differ, the job does not roll
    back, because the user must see the error.
    """
    failure = cluster_state.failure
    view = cluster_state.view
    if failure is None or failure.states_equal is not None or view is None:
        return cluster_state
    if (failed_comparison := _comparisons(failure.worker, observed).open_step) is None:
        return cluster_state
    reports = [_comparisons(worker, observed) for worker in cluster_state.living_members]
    compared = filter(None, (report.open_step for report in reports))
    digests = [digest for step, digest in compared if step == failed_comparison[0]]
    if len({*digests}) <= 1:
        is_known = len(digests) == len(reports) > 1
        return replace(cluster_state, failure=replace(failure, states_equal=True)) if is_known else cluster_state
    agreed_at = max(report.agreed_at or GlobalStep(0) for report in reports)
    text = f"the workers' states differed when {failure.worker} failed; they agreed at step {agreed_at}"
    good = tuple(name for name in cluster_state.checkpoints if step_and_view(name)[0] <= agreed_at)
    new = replace(cluster_state, failure=replace(failure, states_equal=False), checkpoints=good)
    return new.with_event(wall, EventKind.DIFFERENCE, text, view=view.number, step=agreed_at)


def differ_at_end(digests: Mapping[WorkerId, str], observed: Observed) -> bool:
    """Return whether members that will make no further step have different states. `digests` has each one's hash."""
    return len({*digests.values()}) > 1 or bool(_differing_copies(digests, observed))


def respond_at_end(
    cluster_state: ClusterState, digests: Mapping[WorkerId, str], step: GlobalStep, observed: Observed, wall: float
) -> ClusterState:
    """Handle members that have finished training with different states: roll back to a checkpoint, or fail the job.

    `digests` has the hash of each member's state after `step` steps. If a suitable checkpoint is missing but may still
    be being written, the cluster state is returned unchanged, so that a later call can decide.
    """
    copies = _differing_copies(digests, observed)
    by_digest: defaultdict[str, list[WorkerId]] = defaultdict(list)
    for worker, digest in (copies or digests).items():
        by_digest[digest].append(worker)
    groups = tuple(sorted(map(tuple, by_digest.values()), key=len, reverse=True))
    message = (COPIES_DIFFER if copies else STATES_DIFFER).format(groups[0][0], groups[1][0], step=step - 1)
    agreed_at = max(_comparisons(worker, observed).agreed_at or GlobalStep(0) for worker in digests)
    is_early = all(observed.workers[w].at < observed.workers[w].phase_since + REPORTS_S for w in digests)
    may_write = cluster_state.job.checkpoint and step_and_view(_checkpoint(cluster_state, step, observed))[0] < step
    if agreed_at and is_early and may_write and not _checkpoint(cluster_state, agreed_at, observed):
        return cluster_state
    difference = StateDifference(step, "", groups, message, is_narrow=bool(copies))
    return _heal(cluster_state, difference, agreed_at, observed, wall)


def _differing_copies(members: Iterable[WorkerId], observed: Observed) -> dict[WorkerId, str]:
    """Return each holder's checksum of the first block of a table whose copies differ, or nothing if none does."""
    reports = {worker: digests for worker in members if (digests := _comparisons(worker, observed).block_digests)}
    for column in zip(*reports.values(), strict=False):
        copies = {worker: str(digest) for worker, digest in zip(reports, column, strict=True) if digest >= 0}
        if len({*copies.values()}) > 1:
            return copies
    return {}


def healed(cluster_state: ClusterState) -> int:
    """Return how often the job has rolled back because the members' states differed."""
    return max(
        (rollback.damage.number for rollback in cluster_state.rollbacks if rollback.damage is not None), default=0
    )


def _heal(
    cluster_state: ClusterState, difference: StateDifference, agreed_at: GlobalStep, observed: Observed, wall: float
) -> ClusterState:
    checkpoint = _checkpoint(cluster_state, agreed_at, observed)
    step = difference.step
    where = f" in {difference.entry}" if difference.entry else ""
    most = _listed(difference.groups[0])
    others = _listed(tuple(chain(*difference.groups[1:])))
    text = f"the state of {others} differs from that of {most}{where} at step {step}; they agreed at step {agreed_at}"
    assert cluster_state.view is not None
    cluster_state = cluster_state.with_event(
        wall, EventKind.DIFFERENCE, text, view=cluster_state.view.number, step=agreed_at
    )
    previous = cluster_state.rollbacks[-1] if cluster_state.rollbacks else None
    before = None if previous is None else previous.damage
    is_unhealed = before is not None and agreed_at < before.step
    is_in_a_row = previous is not None and (is_unhealed or previous.checkpoint == checkpoint)
    in_a_row = before.in_a_row + 1 if before is not None and is_in_a_row else 1
    is_by_age = _differs_by_start_step(difference, observed)
    if before is not None and is_unhealed and before.entry == difference.entry:
        return _fail(cluster_state, difference, agreed_at, wall, "; the same difference has returned after a rollback")
    if in_a_row >= IN_A_ROW:
        return _fail(cluster_state, difference, agreed_at, wall, f"; {in_a_row - 1} rollbacks in a row have not helped")
    if not checkpoint or cluster_state.stop or (is_by_age and not difference.is_narrow):
        return _fail(cluster_state, difference, agreed_at, wall)
    suspects = _minority(difference, observed)
    spread = sum(len({*column}) > 1 for column in zip(*_pieces(difference, observed), strict=False))
    inexact = MAY_LACK_STATE if is_by_age else MAY_BE_SCRIPT if spread > FAULT_PIECES and not suspects else ""
    damage = DivergenceDiagnosis(step, difference.entry, healed(cluster_state) + 1, suspects, in_a_row, inexact)
    back_to = step_and_view(checkpoint)[0]
    text = f"all workers return to checkpoint {checkpoint}, and repeat the steps from {back_to} on"
    if suspects:
        text += f"; this counts as a fault of the device of {_listed(suspects)}"
    cluster_state = cluster_state.with_event(
        wall, EventKind.ROLLBACK, text, suspects[0] if suspects else None, step=back_to
    )
    return roll_back(cluster_state, checkpoint, "the workers' states differed", wall, damage)


def _fail(
    cluster_state: ClusterState, difference: StateDifference, agreed_at: GlobalStep, wall: float, remark: str = ""
) -> ClusterState:
    failure = Failure(difference.groups[-1][0], "drift", difference.message + remark, step=difference.step, at=wall)
    good = tuple(name for name in cluster_state.checkpoints if step_and_view(name)[0] <= agreed_at)
    return replace(cluster_state, failure=failure, checkpoints=good)


def _checkpoint(cluster_state: ClusterState, agreed_at: GlobalStep, observed: Observed) -> str:
    """Return the checkpoint to roll back to after the members' training states have diverged, or "" if none fits.

    `agreed_at` is the last step at which the states were found equal. The checkpoint must not be later than that step.
    """
    saved = (name for status in observed.of_generation(cluster_state.generation) for name in status.comparisons.saved)
    return ancestry.before_difference([*saved, *cluster_state.named_checkpoints], agreed_at)


def _comparisons(worker: WorkerId, observed: Observed) -> Comparisons:
    status = observed.status(worker)
    return Comparisons() if status is None else status.comparisons


def _pieces(difference: StateDifference, observed: Observed) -> set[tuple[int, ...]]:
    """Return the distinct lists of hashes that members have reported for a parameter on which they disagree.

    Each hash covers one slice of the parameter, so the lists show how much of it differs.
    """
    reports = (_comparisons(worker, observed).difference for worker in chain(*difference.groups))
    return {
        report.pieces for report in reports if report is not None and report.entry == difference.entry and report.pieces
    }


def _differs_by_start_step(difference: StateDifference, observed: Observed) -> bool:
    """Return whether training states differ only between members that have started at different steps.

    That suggests that the script has a variable which is not copied to new workers. Only members that have reported to
    this leader count.
    """
    reporting_groups = ([worker for worker in group if worker in observed.workers] for group in difference.groups)
    starts = [{_comparisons(worker, observed).began_at for worker in group} for group in reporting_groups]
    return sum(map(len, starts)) == len(set[GlobalStep]().union(*starts))


def _minority(difference: StateDifference, observed: Observed) -> tuple[WorkerId, ...]:
    """Return the members whose training state differs from the majority's. Without a majority, the result is empty.

    A new member is ignored if its state has never been found equal to all the others'. It may merely have copied a
    state that was already corrupted.
    """
    groups = [[w for w in group if _comparisons(w, observed).agreed_at is not None] for group in difference.groups]
    largest, *others = sorted(groups, key=len, reverse=True)
    minority = tuple(worker for group in others for worker in group)
    return minority if len(minority) < len(largest) else ()


def _listed(workers: tuple[WorkerId, ...]) -> str:
    more = f" with {len(workers) - NAMES_SHOWN} more" if len(workers) > NAMES_SHOWN else ""
    return ", ".join(workers[:NAMES_SHOWN]) + more
