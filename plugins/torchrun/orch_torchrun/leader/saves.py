"""The leader's record of a script's saves, for the status, the history and later generations.

A save needs no leader, because a preemption may take the coordinators along: see `process.save_folder`.
"""

from dataclasses import replace

from orch_core.contracts.event_kinds import EventKind
from orch_runtime.api.rules import name_of
from orch_torchrun.leader.draft import Draft, Presence
from orch_torchrun.reports import SaveReport
from orch_torchrun.settings import reporting_s

TOO_SLOW = "a planned end would lose the steps since the previous save"


def record(draft: Draft) -> None:
    """Record the hosts' newest report on the current generation's saves."""
    generation = draft.generation
    old = draft.generation.saves
    reports = [report.saves for report in map(draft.report_of, generation.members) if report is not None]
    new = SaveReport.newest([old, *reports])
    if new.steps and generation.first_step is None and not new.refusal:
        return  # the save's step is not known yet
    draft.change_generation(saves=new)
    if new.attempts > old.attempts:
        _record_attempt(draft, old, new)
    for text in new.warnings[len(old.warnings) :]:
        draft.warn(text)
    hosts = range(draft.settings.min_hosts, draft.cluster.wanted // draft.settings.processes + 1)
    if new.refusal:
        draft.fail("configuration", new.refusal, exit_code=2)
    elif not any(map(draft.state.allows, [generation.size, *(count * draft.settings.processes for count in hosts)])):
        sizes = ", ".join(map(str, new.sizes))
        message = f"--autosave keeps the global batch, so the number of ranks must be one of {sizes}"
        draft.fail("configuration", f"{message}: change --nnodes or --nproc-per-node", exit_code=2)


def watch_end(draft: Draft) -> None:
    """Tell the agents not to wait for a save any longer if a rank is gone."""
    generation = draft.generation
    if generation.ending is None or not generation.saves.can_save:
        return
    is_lost = any(draft.presence(member) is Presence.DEAD for member in generation.needed)
    if is_lost or any(rank.exit is not None and rank.exit.code != 0 for rank in draft.ranks()):
        draft.change_generation(ending=replace(generation.ending, has_crashed=True))


def may_be_saving(draft: Draft) -> bool:
    """Return whether the ranks of an ending generation still have time for their last save."""
    ending = draft.generation.ending
    assert ending is not None
    return draft.generation.saves.can_save and draft.wall < ending.at + draft.cluster.job.grace_s


def report_unsaved(draft: Draft) -> None:
    """Report the steps that a planned end has failed to save. A job that is being stopped then fails."""
    saves = draft.generation.saves
    ending = draft.generation.ending
    unsaved = max((rank.steps for rank in draft.ranks()), default=0) - saves.steps
    if ending is None or ending.cause.is_failure or not (saves.can_save or saves.error) or unsaved <= 0:
        return
    if all(rank.exit is not None and rank.exit.code == 0 and not rank.exit.was_asked for rank in draft.ranks()):
        return  # the script has completed within the grace period
    why = f"a step, any evaluation and a save did not fit into {draft.cluster.job.grace_s:g} s"
    why += ", so raise --shutdown-timeout"
    if any(rank.exit is not None and rank.exit.is_own_failure for rank in draft.ranks()):
        why = "a rank has failed"
    text = f"the script has ended with {_unsaved(unsaved)}: {saves.last_error or why}"
    draft.tell(EventKind.CHECKPOINT_FAILED, text, cause="unwritten")
    if draft.cluster.stop:
        draft.fail("checkpoint", text, exit_code=1)


def count_unsaved(draft: Draft) -> None:
    """Record how many steps of a generation that is over are in no save and in no checkpoint of the script."""
    saves = draft.generation.saves
    steps = max((rank.steps for rank in draft.ranks()), default=0)
    if draft.settings.autosave and (steps or not draft.generation.needed):
        is_training = saves.can_save or bool(saves.unsaved_result)
        draft.change(unsaved_steps=max(0, steps - max(saves.steps, saves.own_steps)) if is_training else 0)


def check_result(draft: Draft) -> bool:
    """Return whether a job may finish or stop, and fail it if it has `--autosave` but its state is in no save."""
    if draft.state.generation is None:
        return True
    saves = draft.generation.saves
    unsaved = draft.state.unsaved_steps
    if saves.unsaved_result:
        draft.fail("checkpoint", f"the result of train() is not saved: {saves.unsaved_result}", exit_code=1)
    elif unsaved:
        why = "it was stopped before it could save" if draft.generation.needed else "the script has left train() midway"
        draft.fail("checkpoint", f"the job has ended with {_unsaved(unsaved)}: {why}", exit_code=1)
    return not (saves.unsaved_result or unsaved)


def warn_of_failed_save(draft: Draft) -> None:
    """Add a warning to a job that fails for another reason while its saves fail, too."""
    generation = draft.state.generation
    failure = draft.cluster.failure
    if generation is not None and generation.saves.error and failure is not None and failure.kind != "checkpoint":
        draft.warn(f"the newest save has failed, so a resume continues from an earlier one: {generation.saves.error}")


def _unsaved(steps: int) -> str:
    return f"{steps} unsaved step{'s' * (steps > 1)}"


def _warn_if_slow(draft: Draft, took_s: float) -> None:
    """Warn once if a step and a save take longer than a planned end allows."""
    grace_s = draft.cluster.job.grace_s
    ranks = draft.ranks() if draft.generation.saves.attempts == 1 else []  # later rates include the time of saves
    step_s = max((1 / rank.steps_per_s for rank in ranks if rank.steps_per_s), default=0.0)
    is_known = any(text.startswith(TOO_SLOW) for text in draft.cluster.warnings)
    if took_s + step_s > grace_s - reporting_s(grace_s) and not is_known:
        draft.warn(
            f"{TOO_SLOW}: a save takes {took_s:.1f} s, which with the step before it does not fit into the grace "
            f"period of {grace_s:g} s; raise --shutdown-timeout and the scheduler's notice, or shorten --autosave-every"
        )


def _record_attempt(draft: Draft, old: SaveReport, new: SaveReport) -> None:
    generation = draft.generation
    cluster = draft.cluster
    step = (generation.first_step or 0) + new.steps
    name = new.name or name_of(cluster.started_at, step, generation.number)
    if (new.name, new.steps) != (old.name, old.steps):
        draft.change_cluster(checkpoints=(name,))
        text = f"checkpoint {name} is complete after {new.took_s:.1f} s"
        draft.tell(EventKind.CHECKPOINT, text, checkpoint=name, step=step, took_s=new.took_s)
        _warn_if_slow(draft, new.took_s)
    if new.error:
        draft.change_cluster(unsaved=max(cluster.unsaved, new.request))
        draft.tell(
            EventKind.CHECKPOINT_FAILED, f"a save has failed, and earlier ones are kept: {new.error}", cause="unwritten"
        )
    else:
        draft.change_cluster(saved=max(cluster.saved, new.request))
