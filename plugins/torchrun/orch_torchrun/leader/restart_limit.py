"""The rules that decide whether a job may restart after a failure.

* A job restarts only if its script can resume: the user has asked for restarts, or the script calls `should_save()`.
  Any other script could overwrite its results or train too long. This also holds for a change of the job's hosts.
* With `--max-restarts N` the job may restart N times in all, as under torchrun.
* Without it, orch's rule applies: at most 3 restarts within 10 minutes, and the count begins again after a generation
  that has made 100 steps and got further than all before it.
* In both cases the job fails when it has failed in the same way four times in a row without getting further. The other
  rules would let a script that always raises in step 500 run for ever. A signal from outside is no fault of the script,
  so with `--max-restarts` signals are exempt.
* The failures of a host that is set aside do not count: see `blame`.
"""

from collections.abc import Sequence
from dataclasses import replace

from orch_runtime.api.rules import FIRST_DELAY_S, FORGIVING_STEPS, LONGEST_DELAY_S, WINDOW_S
from orch_torchrun.leader.draft import Draft
from orch_torchrun.leader.first_failure import FirstFailure
from orch_torchrun.settings import HOW_TO_RESTART
from orch_torchrun.state import Failures

REPEATS = 4


def may_restart(draft: Draft) -> bool:
    """Return whether the job may have another generation at all."""
    return draft.settings.asks_for_restarts or draft.state.can_resume


def why_not_resumable(draft: Draft, first: FirstFailure | None) -> str:
    """Return the reason why the script cannot resume after a generation that is over, or "" if it can."""
    if not may_restart(draft):
        return HOW_TO_RESTART
    # A script whose steps are invisible is never refused. Losing a host during the imports is no evidence of that.
    has_failed = first is not None and first.failure.kind != "host"
    if draft.settings.autosave and has_failed and not (draft.state.can_resume or draft.settings.restart_limit):
        return "it is not restarted, because --autosave can resume only a script that has imported transformers"
    return ""


def charge(draft: Draft, first: FirstFailure, steps: int) -> None:
    """Count the failure of a generation that has made `steps` steps, and fail the job if a limit is reached."""
    failures = _with(draft, first, steps)
    draft.change(failures=failures, not_before=draft.wall + _delay_s(failures.without_steps))
    if why := _why_not(draft, failures):
        draft.change_cluster(failure=replace(first.failure, message=f"{first.failure.message}; {why}"))


def is_last(draft: Draft, first: FirstFailure, steps: int) -> bool:
    """Return whether :func:`charge` would fail the job."""
    return bool(_why_not(draft, _with(draft, first, steps)))


def refund(draft: Draft, times: Sequence[float]) -> None:
    """Take back the failures that were charged at these Unix times, and begin a new series of equal failures."""
    before = draft.state.failures
    recent = tuple(at for at in before.recent if at not in times)
    draft.change(failures=Failures(max(0, before.total - len(times)), recent, best=before.best))


def _with(draft: Draft, first: FirstFailure, steps: int) -> Failures:
    """Return the record of failures with one more."""
    before = draft.state.failures
    limit = draft.settings.restart_limit
    is_further = draft.generation.is_estimate or draft.cluster.reached > before.best
    recent = (
        () if steps >= FORGIVING_STEPS and is_further else [at for at in before.recent if draft.wall - at < WINDOW_S]
    )
    is_repeat = _is_repeat(draft, first, steps)
    return Failures(
        total=before.total + 1,
        recent=() if limit is not None else (*recent, draft.wall),
        signature=first.signature,
        repeats=before.repeats + 1 if is_repeat else 1,
        furthest=before.furthest if is_repeat else draft.cluster.reached,
        without_steps=0 if steps or first.failure.kind != "script" else before.without_steps + 1,
        best=max(before.best, draft.cluster.reached),
    )


def _is_repeat(draft: Draft, first: FirstFailure, steps: int) -> bool:
    before = draft.state.failures
    if not first.signature or first.signature != before.signature:
        return False
    if first.signature.startswith("signal") and draft.settings.restart_limit is not None:
        return False
    if not steps:  # if steps cannot be observed at all, two such failures may be days of training apart
        is_early = first.failure.kind == "script" and draft.wall - draft.generation.began_at < WINDOW_S
        return is_early or draft.cluster.first_step_at is not None
    if draft.generation.is_estimate:
        return draft.cluster.reached == before.furthest
    return draft.cluster.reached <= before.furthest


def _delay_s(without_steps: int) -> float:
    """Return the pause before a restart. A file server that is briefly away should not use up all restarts."""
    return 0.0 if without_steps < 2 else min(FIRST_DELAY_S * 2.0 ** min(without_steps - 2, 16), LONGEST_DELAY_S)


def _why_not(draft: Draft, failures: Failures) -> str:
    """Return the reason why the job may not restart, or "" if it may."""
    limit = draft.settings.restart_limit
    per_window = draft.cluster.job.max_restarts
    if failures.repeats >= REPEATS:
        return f"the script has failed in this way {failures.repeats} times in a row without getting further"
    if limit is not None and failures.total > limit:
        return f"--max-restarts {limit} allows no {'further ' if limit else ''}restart"
    if len(failures.recent) > per_window:
        return f"the {per_window} restarts within 10 minutes are used up (--max-restarts N allows N in all)"
    return ""
