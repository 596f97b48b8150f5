"""A job's checkpoints in a store: looked through, and deleted as :mod:`orch_core.protocol.checkpoint.retention` says.

Of all members that write to a store the first one does that. Those of other runs with the same name stay: they may have
trained something else, or be alive elsewhere, and still write.
"""

import errno
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from orch_core.checkpoints import manifests
from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_core.protocol.checkpoint.retention import Kept, Rule, keep

RESERVE = 64 << 20  # bytes that a checkpoint leaves free for the coordinators' logs
KEPT_FREE = f"{RESERVE / 1e6:,.0f} MB are kept for the coordinators"

logger = logging.getLogger(__name__)


class NoRoom(Exception):
    """The store is too full to begin."""

    errno = errno.ENOSPC


def look(store: CheckpointStore, name: str) -> Checkpoint:
    """Raises what the store raises."""
    try:
        return manifests.known(name, manifests.read(store, name))
    except (MalformedMessage, KeyError) as error:  # damaged, or of a later release: it goes when its time has come
        logger.warning("event=checkpoint-unreadable name=%s why=%r", name, str(error))
        return Checkpoint(name, manifests.step_of(name) or 0, is_beginning=False)


class CheckpointCleanup:
    """`run`: this run's id (:func:`manifests.run_of`). `origins`: the checkpoints with which it and earlier runs of the
    same training began."""

    def __init__(self, store: CheckpointStore, rule: Rule, run: str, origins: Callable[[], Sequence[str]]) -> None:
        self._store, self._rule, self._run, self._origins = store, rule, run, origins
        self._known: dict[str, Checkpoint] = {}  # in the order in which they were written
        self._kept = Kept((), ())
        self._halves: Mapping[str, Sequence[str]] | None = None  # of other runs, when this worker began to write

    @property
    def there(self) -> Sequence[Checkpoint]:
        """Those of this job, the newest one last."""
        return [*self._known.values()]

    def add(self, name: str, manifest: Mapping[str, Any]) -> Checkpoint:
        """One that was completed just now."""
        self._known[name] = manifests.known(name, manifest)
        return self._known[name]

    def amend(self, name: str, facts: Mapping[str, Any]) -> None:
        """Add them to a manifest. Raises MalformedMessage, KeyError if there is none, and what the store raises."""
        manifest = {**manifests.read(self._store, name), **facts}
        self._store.put(f"{name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
        self.add(name, manifest)
        self.tidy(name)

    def tidy(self, newest: str, *, begins: bool = False) -> None:
        """Delete what need not be kept, and what was never completed. `newest`: the one that is being written, or has
        just been completed. `begins`: none of it is there yet."""
        mine, others = self._listed()
        whole = sorted(manifests.whole(mine), key=manifests.age_of)
        self._known = {name: self._look(name) for name in whole}
        self._kept = keep([*self._known.values()], self._rule, self._store.free())
        stay = self._kept.names
        for key in mine:
            name = key.partition("/")[0]
            if name not in stay and (name in self._known or manifests.age_of(name) < manifests.age_of(newest)):
                self._store.delete(key)
        if begins:
            self._tidy_up_for(others)

    def lacks(self, size: int) -> int:
        """Bytes that are missing for a state of this size. 0: there is room."""
        free = self._store.free()
        return 0 if free is None else max(0, size + RESERVE - free)

    def why_not(self, size: int) -> str:
        """The sentence about it."""
        free = self._store.free()
        there = "the store is full" if free is None else f"of the {free / 1e6:,.0f} MB that are free {KEPT_FREE}"
        return (
            f"it needs {size / 1e6:,.0f} MB, and {there}. No older checkpoint can make way for it: free some space, or "
            f"name another place with --checkpoint"
        )

    def make_room(self, size: int, *, full: bool = False) -> None:
        """Delete what is not needed until there is room, the least useful first. `full`: the store has said that it is,
        whatever it says of its free space. Raises NoRoom, and deletes nothing then."""
        lacks, spare = max(self.lacks(size), int(full)), [*self._kept.spare]
        if lacks > sum(one.size for one in spare):
            raise NoRoom(self.why_not(size))
        while lacks > 0:
            one = spare.pop(0)
            manifests.delete(self._store, one.name)
            lacks -= one.size
        self._kept = Kept(self._kept.needed, (*spare,))

    def _listed(self) -> tuple[list[str], list[str]]:
        """The keys of this job, and those of other runs."""
        keys = [key for key in self._store.list("") if "/" in key]
        names = dict.fromkeys(key.partition("/")[0] for key in keys)
        whole = [*manifests.whole(keys)]
        ours = {name for name in names if self._is_ours(name, whole) or self._is_worthless(name, whole)}
        mine = [key for key in keys if key.partition("/")[0] in ours]
        return mine, [key for key in keys if key.partition("/")[0] not in ours]

    def _is_ours(self, name: str, whole: Sequence[str]) -> bool:
        """This run has written the checkpoint, or continues from there, or has come further. The run that it continues
        may have gone on for a while: its machine was about to be reclaimed, say."""
        run, origins = manifests.run_of(name), self._origins()
        if run == self._run or manifests.is_continued(name, origins):
            return True
        reached = max((manifests.step_of(one) or 0 for one in whole if manifests.run_of(one) == self._run), default=0)
        return run in map(manifests.run_of, origins) and (manifests.step_of(name) or 0) < reached

    def _is_worthless(self, name: str, whole: Sequence[str]) -> bool:
        """Its weights are spoilt, and this run has continued its run from before that."""
        if name not in whole:
            return False
        begun = [one for one in self._origins() if one in whole and manifests.run_of(one) == manifests.run_of(name)]
        return any(self._look(one).is_finite for one in begun) and not self._look(name).is_finite

    def _look(self, name: str) -> Checkpoint:
        return self._known.get(name) or look(self._store, name)

    def _tidy_up_for(self, others: Sequence[str]) -> None:
        """If a run died before it had completed any checkpoint, no other run knows that its files may be removed: it
        may also be alive elsewhere, and still write. So this removes files that were there when this worker wrote its
        first checkpoint, and have not changed when it writes a later one."""
        halves = manifests.halves(others)
        if self._halves is None:
            self._halves = halves
        for name, keys in halves.items():
            if self._halves is not halves and self._halves.get(name) == keys:
                for key in keys:
                    self._store.delete(key)
