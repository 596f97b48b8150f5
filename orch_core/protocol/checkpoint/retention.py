"""Which checkpoints of a job stay, which go, and from which one a job goes on.

* The newest ones stay: one of them may turn out to be damaged.
* Some older ones stay, because training may go wrong long before somebody notices. The older they are, the further they
  are apart. So going back costs a few times as long as the trouble has lasted, and not the whole run. Nobody has asked
  for them, so they leave as much of the disk free as the checkpoints take.
* The best one stays, if the user has said what good means.
* A checkpoint with NaN in its weights is worth nothing, and takes the place of no other one. Only the newest of these
  stays: that is where the job is, and where it goes on if all workers die.

Where there is no room for the next one, the oldest ones go first, but never the one from which a resumed job goes on.

All functions take checkpoints in the order in which they were written.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from orch_core.contracts.checkpoint import Checkpoint
from orch_core.contracts.metric import Metric


@dataclass(frozen=True, slots=True)
class Rule:
    """What the user wants to keep."""

    last: int = 3  # of the newest ones, at least 1
    older: int = 0  # in addition, spread over the run
    best: Metric | None = None


@dataclass(frozen=True, slots=True)
class Kept:
    """All others go."""

    needed: tuple[Checkpoint, ...]  # whatever happens
    spare: tuple[Checkpoint, ...]  # while there is room; the first one goes first

    @property
    def names(self) -> frozenset[str]:
        return frozenset(one.name for one in (*self.needed, *self.spare))


def keep(found: Sequence[Checkpoint], rule: Rule, free: int | None = None) -> Kept:
    """`free`: bytes; None: without limit."""
    good = [one for one in found if one.is_finite] or found
    newest, before = good[-rule.last :], good[: -rule.last]
    spoilt = [one for one in found[-1:] if one not in newest]
    older = _spread(before, newest, rule.older)
    while older and free is not None and free < sum(one.size for one in (*older, *newest)):
        free += older.pop(0).size
    needed = [one for one in (next(to_go_on_from(reversed(found)), None), best(found, rule.best)) if one is not None]
    return Kept(_once(needed), _once(one for one in (*spoilt, *older, *newest) if one not in needed))


def to_go_on_from(newest_first: Iterable[Checkpoint]) -> Iterator[Checkpoint]:
    """In the order in which to try them: the spoilt ones come last. It looks no further than it has to."""
    spoilt = []
    for one in newest_first:
        if one.is_beginning and one.is_finite:
            yield one
        elif one.is_beginning:
            spoilt.append(one)
    yield from spoilt


def best(found: Iterable[Checkpoint], metric: Metric | None) -> Checkpoint | None:
    """Of equally good ones the first. What was measured counts, and what passes have logged if nothing was. None: no
    checkpoint has this value, or the user has not asked."""
    if metric is None:
        return None
    finite = [one for one in found if one.is_finite]
    for scores in ([metric.score(one.measured) for one in finite], [metric.score(one.logged) for one in finite]):
        if known := [score for score in scores if score is not None]:
            return finite[scores.index(max(known))]
    return None


def _spread(older: Sequence[Checkpoint], newest: Sequence[Checkpoint], count: int) -> list[Checkpoint]:
    """So many of the older ones that the ages of neighbours have similar ratios. The beginning of the run counts as the
    oldest one: anybody can go back to that."""
    if not (older and count):
        return []
    now = newest[-1].step + 1
    kept, ahead = list[Checkpoint](), newest[0].step
    for one in reversed(older):
        if one.is_beginning and one.step < ahead:  # else the run has gone back to before it
            kept.insert(0, one)
            ahead = one.step
    while len(kept) > count:
        ages = [now, *(now - one.step for one in kept), now - newest[0].step]
        least = min(range(len(kept)), key=lambda at: ages[at] / ages[at + 2])  # of the gap that it would leave
        del kept[least]
    return kept


def _once(found: Iterable[Checkpoint]) -> tuple[Checkpoint, ...]:
    return tuple({one.name: one for one in found}.values())
