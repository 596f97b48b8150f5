"""The job's step count across generations, and the cost of each restart in seconds and in repeated steps.

Each process counts its steps from 0. The step at which a generation has resumed is known with `--autosave`, if its
optimizer has a count of its own, as Adam has, or if its first weights are those of exactly one earlier step. Otherwise
it is reported as unknown, and the job's steps count from 0 again.

A generation has begun *from scratch* if that step is the job's first, or if its optimizer has no state and its weights
are those of no earlier step.
"""

from collections.abc import Sequence

from orch_core.contracts.cluster_state import RECOVERIES_KEPT, Recovery
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import GlobalStep, ViewNumber
from orch_torchrun.leader.draft import Draft
from orch_torchrun.reports import RankReport, StartEvidence
from orch_torchrun.settings import scratch_advice

COMMIT_EVERY_S = 10.0  # a new leader that hears none of the hosts may count too few repeated steps by this much
GENERATIONS_KEPT = 16
AUTOSAVE = "docs/reference/autosave.md says for which scripts orch can do that"


def count(draft: Draft, *, is_over: bool) -> None:
    """Record where the current generation has begun, once it has made a step, and how far it has come."""
    ranks = draft.ranks()
    if not any(rank.steps for rank in ranks):
        return
    if draft.generation.first_step is None:
        # Only the first member's evidence is awaited: it has been in the job longest, so it knows the most weights.
        report = draft.report_of(draft.generation.members[0])
        evidence = None if report is None else report.evidence
        if evidence is None and not is_over:
            return
        _resumed(draft, evidence, ranks)
    elif not is_over and draft.wall - draft.cluster.reached_at < COMMIT_EVERY_S:
        return
    reached = max(draft.cluster.reached, (draft.generation.first_step or 0) + max(rank.steps for rank in ranks))
    if reached != draft.cluster.reached:
        draft.change_cluster(reached=reached, reached_at=draft.wall)


def first_step(evidence: StartEvidence, first_steps: Sequence[tuple[int, int]]) -> int | None:
    """Return the job's step at which a generation began, or None if that is unknown. See `JobState.first_steps`."""
    if evidence.optimizer_steps:
        return evidence.optimizer_steps
    known = dict(first_steps)
    steps = [known[generation] + step for generation, step in evidence.same_weights if generation in known]
    # A warm-up may begin with a learning rate of 0, so two consecutive steps can have the same weights.
    return min(steps) if steps and max(steps) - min(steps) <= 1 else None


def _resumed(draft: Draft, evidence: StartEvidence | None, ranks: Sequence[RankReport]) -> None:
    earlier = draft.state.first_steps
    reached = draft.cluster.reached
    step = None if evidence is None else first_step(evidence, earlier)
    reports = filter(None, map(draft.report_of, draft.generation.members))
    step = next((one.saves.first_step for one in reports if one.saves.first_step is not None), step)
    _warn_of_resize(draft)
    stepped_at = min(rank.first_step_at for rank in ranks if rank.first_step_at is not None)
    if not earlier:
        step = step or 0
        draft.change_cluster(first_step_at=stepped_at, resumed_at=step)
    repeated = None if step is None else max(0, reached - step)
    if draft.state.interruption is not None:
        _record_recovery(draft, step, repeated, max(rank.started_at for rank in ranks), stepped_at)
    if earlier:
        _protect_results(draft, evidence, step)
    kept = () if step is None else (*earlier[:1], *earlier[1:][-GENERATIONS_KEPT:])
    draft.change(first_steps=(*kept, (draft.generation.number, step or 0)), interruption=None)
    draft.change_generation(first_step=step or 0, is_estimate=step is None)
    draft.change_cluster(reached=step or 0, lost_steps=draft.cluster.lost_steps + (repeated or 0))


def _protect_results(draft: Draft, evidence: StartEvidence | None, step: int | None) -> None:
    """End a restart from scratch if the job is known to have a checkpoint, and otherwise have its ranks guard files."""
    start = draft.state.first_steps[0][1]
    furthest = max(draft.state.furthest, draft.state.unknown_base + draft.cluster.reached)
    has_new_weights = step is None and evidence is not None and evidence.is_complete and not evidence.same_weights
    draft.change(furthest=furthest, unknown_base=furthest if step is None and not has_new_weights else 0)
    if draft.settings.autosave or not (step == start or has_new_weights):
        return
    draft.change_generation(steps_behind=furthest - start)
    match = draft.state.match
    if step == start and match is not None and match.written_at > (draft.cluster.first_step_at or draft.wall):
        message = f"the restarted script has begun from scratch, not from {match.path}"
        draft.fail("configuration", f"{message}: {scratch_advice(draft.settings)}", exit_code=2)


def _warn_of_resize(draft: Draft) -> None:
    before = draft.state.trained_size
    size = draft.generation.size
    draft.change(trained_size=size)
    if before not in (0, size) and not draft.settings.autosave:
        draft.warn(
            f"the number of ranks has changed from {before} to {size}, so the script may skip or repeat samples unless "
            f"it keeps its global batch ({AUTOSAVE})"
        )


def _record_recovery(draft: Draft, step: int | None, repeated: int | None, forked_at: float, stepped_at: float) -> None:
    pause = draft.state.interruption
    generation = draft.generation
    assert pause is not None
    recovery = Recovery(
        view=ViewNumber(generation.number),
        step=GlobalStep(step or 0),
        cause=pause.cause,
        detect_ms=_ms(pause.last_step_at, pause.noticed_at),
        agree_ms=_ms(pause.noticed_at, generation.began_at),
        reform_ms=_ms(generation.began_at, forked_at),
        redo_ms=_ms(forked_at, stepped_at),
        total_ms=_ms(pause.last_step_at, stepped_at),
        repeated_steps=repeated,
    )
    draft.change_cluster(recoveries=(*draft.cluster.recoveries, recovery)[-RECOVERIES_KEPT:])
    cost = "the number of repeated steps is unknown, so steps count from 0 again"
    if step is not None:
        cost = f"it resumed at step {step}, and repeats {repeated} step{'' if repeated == 1 else 's'}"
    took_s = recovery.total_ms / 1000
    draft.tell(
        EventKind.RESTART,
        f"the script trains again after {took_s:.1f} s: {cost}",
        step=step,
        took_s=took_s,
        lost_steps=repeated,
    )


def _ms(start: float, end: float) -> float:
    return round(max(0.0, end - start) * 1000, 3)
