"""The retention policy: which checkpoints of a job are kept, and from which one the job resumes.

* Several of the newest checkpoints are kept, because one may turn out to be damaged.
* Some older ones are kept, because training can go wrong long before anyone notices. The gaps between them grow with
  age, so the work lost in a rollback is proportional to how long the problem went unnoticed. They are kept only while
  the free space is at least the size of the kept checkpoints.
* Of the checkpoints up to the step at which the members last found their states equal, the newest and the best are
  kept. If the next comparison finds a difference, all later checkpoints may be corrupted.
* If a recent step had a problem, such as NaN gradients, the last checkpoint before it is kept, so that `orch replay`
  can reach that step quickly.
* The best checkpoint is kept, if the user has chosen a metric.
* A checkpoint with NaN or infinite weights never displaces another. It is kept only while it is the newest, because the
  job continues from it if all workers die. If all checkpoints have such weights, the first two rules apply to them.

If there is no room for the next checkpoint, the oldest are deleted first, but never the one from which the job would
resume.

Unless stated otherwise, functions take checkpoints in the order in which they were written.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from orch_core.contracts.checkpoint import Checkpoint
from orch_runtime.protocol.keep_best import Metric


@dataclass(frozen=True, slots=True)
class Rule:
    """The user's checkpoint retention settings."""

    last: int = 3  # the number of recent checkpoints, at least 1
    older: int = 0  # the number of older checkpoints, spread over the run
    best: Metric | None = None


@dataclass(frozen=True, slots=True)
class Kept:
    """The checkpoints that the retention policy keeps. All others are deleted."""

    needed: tuple[Checkpoint, ...]  # never deleted
    spare: tuple[Checkpoint, ...]  # deleted, in this order, if space runs out

    @property
    def names(self) -> frozenset[str]:
        return frozenset(checkpoint.name for checkpoint in (*self.needed, *self.spare))


def keep(found: Sequence[Checkpoint], rule: Rule, free: int | None = None, agreed_at: int | None = None) -> Kept:
    """Select the checkpoints to keep. `free` is the store's free space in bytes, or None if unlimited.

    `agreed_at` is the global step at which the members last found their states equal, or None if they do not compare
    them.
    """
    good = [checkpoint for checkpoint in found if checkpoint.is_finite] or found
    newest = good[-rule.last :]
    before = good[: -rule.last]
    non_finite = [checkpoint for checkpoint in found[-1:] if checkpoint not in newest]
    older = _spread(before, newest, rule.older)
    while older and free is not None and free < sum(checkpoint.size for checkpoint in (*older, *newest)):
        free += older.pop(0).size
    agreed = [checkpoint for checkpoint in found if agreed_at is not None and checkpoint.step <= agreed_at]
    needed: list[Checkpoint] = []
    for among in (found, agreed):
        needed += filter(None, (next(resume_candidates(reversed(among)), None), best(among, rule.best)))
    spare = (*non_finite, *older, *_before_reported(found), *newest)
    return Kept(_unique(needed), _unique(checkpoint for checkpoint in spare if checkpoint not in needed))


def resume_candidates(newest_first: Iterable[Checkpoint]) -> Iterator[Checkpoint]:
    """Yield the checkpoints from which training can resume, in the order in which to try them.

    Newer checkpoints come first, but those with NaN or infinite weights come last. The input is read lazily.
    """
    non_finite = []
    for checkpoint in newest_first:
        if checkpoint.is_beginning and checkpoint.is_finite:
            yield checkpoint
        elif checkpoint.is_beginning:
            non_finite.append(checkpoint)
    yield from non_finite


def best(found: Iterable[Checkpoint], metric: Metric | None) -> Checkpoint | None:
    """Return the checkpoint with the best value of `metric`, ignoring those with NaN or infinite weights.

    If any checkpoint has a value that was measured on exactly its weights, only such values are compared. Otherwise the
    means over recent steps are compared. The earliest checkpoint wins a tie. Returns None if `metric` is None or no
    checkpoint has a value for it.
    """
    if metric is None:
        return None
    finite = [checkpoint for checkpoint in found if checkpoint.is_finite]
    for scores in (
        [metric.score(checkpoint.measured) for checkpoint in finite],
        [metric.score(checkpoint.logged) for checkpoint in finite],
    ):
        if known := [score for score in scores if score is not None]:
            return finite[scores.index(max(known))]
    return None


def _before_reported(found: Sequence[Checkpoint]) -> Iterator[Checkpoint]:
    """Yield the last checkpoint before each step that had a problem, such as non-finite gradients.

    These checkpoints are kept so that the user can reproduce the problems with `orch replay`. The list of problematic
    steps is read from the newest checkpoint in `found`.
    """
    for step in found[-1].reported if found else ():
        before = next(resume_candidates(checkpoint for checkpoint in reversed(found) if checkpoint.step <= step), None)
        if before is not None and before.is_finite:
            yield before


def _spread(older: Sequence[Checkpoint], newest: Sequence[Checkpoint], count: int) -> list[Checkpoint]:
    """Choose up to `count` of the `older` checkpoints to keep, with gaps that grow geometrically with their age.

    The start of the run counts as the oldest checkpoint, because a job can always return to it.
    """
    if not (older and count):
        return []
    now = newest[-1].step + 1
    kept = list[Checkpoint]()
    ahead = newest[0].step
    for checkpoint in reversed(older):
        # If the step is not below `ahead`, the run was rolled back past this checkpoint.
        if checkpoint.is_beginning and checkpoint.step < ahead:
            kept.insert(0, checkpoint)
            ahead = checkpoint.step
    while len(kept) > count:
        ages = [now, *(now - checkpoint.step for checkpoint in kept), now - newest[0].step]
        # the one whose removal leaves the smallest gap
        least = min(range(len(kept)), key=lambda at: ages[at] / ages[at + 2])
        del kept[least]
    return kept


def _unique(found: Iterable[Checkpoint]) -> tuple[Checkpoint, ...]:
    return tuple({checkpoint.name: checkpoint for checkpoint in found}.values())
