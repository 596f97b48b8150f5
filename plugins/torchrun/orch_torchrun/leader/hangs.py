"""The detection of a generation that hangs, and of the rank that differs from the others.

A pause between two steps proves nothing: it may be an evaluation or a checkpoint. So by default a generation is ended
only if no rank is working. A rank is *quiet* while it neither computes nor does I/O, and its stack stays the same.

==========================================================================  ==========================================
a rank is stopped, as by SIGSTOP                                            ended after 10 s
all ranks are quiet in collectives, but at different places or steps        ended after 10 s
all ranks are quiet, and at least one is in a collective                    reported after 1 min, ended after 10 min
all ranks are quiet, and none is in a collective                            reported after 1 min
==========================================================================  ==========================================

With `--step-timeout S`, a generation that has made a step is also ended after S seconds without another, whatever its
ranks are doing. With `--step-timeout off`, hangs are only reported.

A stall that is not a hang by these rules is reported as *slow*, and later ones only if they last much longer.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence

from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.event_kinds import EventKind
from orch_runtime.api.rules import next_report_s
from orch_torchrun.leader.draft import Draft
from orch_torchrun.reports import RankReport

REPORTED_AFTER = 6  # in units of `Settings.patience_s`
ENDED_AFTER = 60  # likewise
PLACES_SHOWN = 4
RANKS_SHOWN = 8


def watch(draft: Draft) -> Failure | None:
    """Add an event when the running generation stalls, and return a failure if it must be ended."""
    generation = draft.generation
    ranks = draft.ranks()
    live = [rank for rank in ranks if rank.exit is None]
    needed = {rank for one in generation.needed for rank in one.ranks}
    if not live or needed - {rank.rank for rank in ranks}:
        return None
    patience_s = draft.settings.patience_s
    timeout_s = draft.cluster.job.step_timeout_s
    is_hung = _is_hung(live, patience_s) or _is_overdue(live, patience_s, timeout_s)
    must_end = is_hung and timeout_s != 0
    quiet_s = min(rank.quiet_s for rank in live)
    if not is_hung and quiet_s < REPORTED_AFTER * patience_s:
        draft.change_generation(is_stall_reported=False, is_hang_reported=False)
        return None
    if is_hung and generation.is_hang_reported and not must_end:
        return None
    if not is_hung and (generation.is_stall_reported or quiet_s < next_report_s(generation.slow_s)):
        return None
    groups = _by_place(ranks)
    message = "; ".join(f"{_named(group)} {_doing(group)}" for group in groups[:PLACES_SHOWN])
    stacks = "\n\n".join(f"{_named(one)}:\n{one[0].stack.text}" for one in groups[:PLACES_SHOWN] if one[0].stack)
    worker = generation.worker(groups[0][0].rank)
    stalled_s = min(rank.stalled_s for rank in live)
    outcome = "all processes are ended" if must_end else "--step-timeout SECONDS would end the script"
    draft.change_generation(
        is_stall_reported=True, is_hang_reported=is_hung, slow_s=generation.slow_s if is_hung else quiet_s
    )
    text = f"no step for {stalled_s:.0f} s: {message}; {outcome}"
    kind, cause = (EventKind.STUCK, "hang" if must_end else "hang-kept") if is_hung else (EventKind.SLOW, "script")
    step = None if generation.first_step is None else generation.first_step + groups[0][0].steps
    draft.tell(kind, text, worker, host=generation.member_of(worker).name, cause=cause, step=step, stacks=stacks)
    return Failure(worker, "hang", f"the script hung: {message}", stacks, at=draft.wall) if must_end else None


def is_local(draft: Draft) -> bool:
    """Return whether the ranks that most probably cause a hang are all on one host, and wait for no others."""
    group = _by_place(draft.ranks())[0]
    generation = draft.generation
    beside = generation.member_of(generation.worker(group[0].rank)).ranks
    return all(rank.rank in beside and (rank.stopped_s or not _waits(rank)) for rank in group)


def _is_hung(live: Sequence[RankReport], patience_s: float) -> bool:
    if stopped_s := max(rank.stopped_s for rank in live):
        return stopped_s >= (patience_s if _has_stacks(live) else 2 * patience_s)
    quiet_s = min(rank.quiet_s for rank in live)
    waiting = [_waits(rank) for rank in live]
    if all(waiting) and len(_by_place(live)) > 1:
        return quiet_s >= patience_s
    return any(waiting) and quiet_s >= ENDED_AFTER * patience_s


def _is_overdue(live: Sequence[RankReport], patience_s: float, timeout_s: float | None) -> bool:
    """Return whether `--step-timeout` has passed, and the agents have had time to collect the stacks."""
    if not timeout_s or not any(rank.steps for rank in live):
        return False
    return min(rank.stalled_s for rank in live) >= timeout_s + (0.0 if _has_stacks(live) else patience_s)


def _has_stacks(live: Sequence[RankReport]) -> bool:
    return all(rank.stack is not None or rank.stopped_s for rank in live)


def _waits(rank: RankReport) -> bool:
    return rank.stack is not None and rank.stack.in_collective


def _by_place(ranks: Sequence[RankReport]) -> list[list[RankReport]]:
    """Group the ranks that are doing the same thing, with the group that most probably causes the hang first.

    That is a group which does not wait for the others, or else the smallest one. Of two equal groups, the one that is
    further in the script has skipped something.
    """
    groups: dict[Hashable, list[RankReport]] = defaultdict(list)
    for rank in ranks:
        groups[_place(rank)].append(rank)

    def order(group: Sequence[RankReport]) -> tuple[bool, bool, int, int, int]:
        rank = group[0]
        return not rank.stopped_s, _waits(rank), len(group), -rank.steps, -rank.stack.line if rank.stack else 0

    return sorted(groups.values(), key=order)


def _place(rank: RankReport) -> Hashable:
    if rank.exit is not None:
        return "exited"
    return "stopped" if rank.stopped_s else rank.stack and (rank.stack.frame, rank.stack.in_collective, rank.steps)


def _doing(group: Sequence[RankReport]) -> str:
    rank = group[0]
    one = len(group) == 1
    if rank.exit is not None:
        return f"{'has' if one else 'have'} exited"
    if rank.stopped_s:
        return f"{'is' if one else 'are'} stopped, as by SIGSTOP"
    if rank.stack is None:
        return f"{'is' if one else 'are'} working, or cannot show a stack"
    verb = f"{'waits' if one else 'wait'} in a collective" if _waits(rank) else "is" if one else "are"
    return f"{verb} at {rank.stack.frame} after {rank.steps} steps"


def _named(group: Sequence[RankReport]) -> str:
    numbers = ", ".join(str(rank.rank) for rank in group[:RANKS_SHOWN])
    more = f" and {len(group) - RANKS_SHOWN} more" if len(group) > RANKS_SHOWN else ""
    return f"rank {numbers}" if len(group) == 1 else f"ranks {numbers}{more}"
