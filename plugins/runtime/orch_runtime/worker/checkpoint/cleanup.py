"""Deletion of a job's old checkpoints according to :mod:`orch_runtime.protocol.checkpoint.retention`.

The first of the members that write to a store does the deleting. Complete checkpoints of unrelated runs with the same
job name are kept: those runs may have trained something else, or may still be writing from elsewhere.
"""

import errno
import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import doubts, manifests, tensor_pool
from orch_runtime.protocol.checkpoint.retention import Kept, Rule, keep

RESERVE = 64 << 20  # bytes that a checkpoint leaves free for the coordinators' logs


logger = logging.getLogger(__name__)


class NoRoom(Exception):
    """The error raised when a store has too little free space for a checkpoint."""

    errno = errno.ENOSPC


def summary_of(store: CheckpointStore, name: str) -> Checkpoint:
    """Return the summary of the checkpoint `name`, marked as not resumable if its manifest is unreadable.

    Other errors of the store propagate.
    """
    try:
        return manifests.known(name, manifests.read(store, name))
    except (MalformedMessage, KeyError) as error:  # damaged, or from a later release: deleted by age as usual
        logger.warning("event=checkpoint-unreadable name=%s why=%r", name, str(error))
        return Checkpoint(name, manifests.step_of(name) or 0, is_beginning=False)


def _with_pooled(found: Sequence[Checkpoint], users: Mapping[str, set[str]]) -> list[Checkpoint]:
    """Add to each size the pooled tensors that only this checkpoint uses, so that it is what a deletion frees."""
    uses = Counter(key for keys in users.values() for key in keys)
    alone = {name: sum(tensor_pool.size_of(key) for key in keys if uses[key] == 1) for name, keys in users.items()}
    return [replace(one, size=one.size + alone.get(one.name, 0)) for one in found]


class CheckpointCleanup:
    """The list of a job's checkpoints in one store, from which it deletes those that the retention rule drops.

    `run` is this run's id (:func:`manifests.run_of`). `origins` returns the checkpoints from which this run and its
    predecessors were resumed. `agreed_at` returns the global step at which the members' states were last equal, or
    None if there is only one member.
    """

    def __init__(
        self,
        store: CheckpointStore,
        rule: Rule,
        run: str,
        origins: Callable[[], Sequence[str]],
        agreed_at: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._agreed_at = agreed_at
        self._store, self._rule, self._run, self._origins = store, rule, run, origins
        self._known: dict[str, Checkpoint] = {}  # in the order in which they were written
        self._kept = Kept((), ())
        self._sweeper = tensor_pool.Sweeper(store)
        self.reusable = 0  # bytes in the pool that the last two checkpoints share, and so probably the next one, too
        self._incomplete: Mapping[str, Sequence[str]] | None = (
            None  # other runs' incomplete checkpoints at the first write
        )

    @property
    def there(self) -> Sequence[Checkpoint]:
        """This job's checkpoints at the last listing, and those added since, oldest first."""
        return [*self._known.values()]

    def add(self, name: str, manifest: Mapping[str, Any]) -> None:
        """Record a checkpoint that was just completed."""
        self._known[name] = manifests.known(name, manifest)

    def amend(self, name: str, facts: Mapping[str, Any]) -> None:
        """Add `facts` to the manifest of the checkpoint `name`, and apply the retention rule again.

        Raises MalformedMessage, KeyError if there is no manifest, and the store's errors.
        """
        manifest = {**manifests.read(self._store, name), **facts}
        self._store.put(f"{name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
        self.add(name, manifest)
        self.tidy(name)

    def tidy(self, newest: str, *, begins: bool = False, is_compared: bool = False) -> None:
        """Delete the checkpoints that the retention rule drops, and incomplete ones older than `newest`.

        `newest` is being written or was just completed. `begins` means that its writing has not started yet; then
        abandoned files of other runs are deleted, too, and the pool is left alone, because it may have tensors that a
        failed checkpoint has uploaded and `newest` can use. `is_compared` means that the writers of `newest` have
        compared their states. Checkpoints that are in doubt displace no others, and are deleted like incomplete ones.
        """
        everything = [*self._store.list("")]
        keys = [key for key in everything if "/" in key]
        mine, others = self._divided([key for key in keys if not key.startswith(tensor_pool.POOL)])
        in_doubt = doubts.among(manifests.whole(mine), everything)
        whole = sorted({*manifests.whole(mine)} - in_doubt, key=manifests.age_of)
        agreed_at = None if is_compared and newest not in in_doubt else self._agreed_at()
        self._known = {name: self._summary_of(name) for name in whole}
        users = self._sweeper.users(keys)
        last_two = [users.get(name, set()) for name in whole[-2:]]
        self.reusable = sum(map(tensor_pool.size_of, set.intersection(*last_two))) if last_two else 0
        self._kept = keep(_with_pooled(self.there, users), self._rule, self._store.free(), agreed_at)
        stay = self._kept.names
        dropped = {
            name
            for name in {key.partition("/")[0] for key in mine}
            if name not in stay and (name in self._known or manifests.age_of(name) < manifests.age_of(newest))
        }
        manifests.delete_keys(self._store, [key for key in mine if key.partition("/")[0] in dropped])
        if begins:
            self._delete_abandoned(others)
        elif any(key.startswith(tensor_pool.POOL) for key in keys):
            self._sweeper.sweep()

    def lacks(self, size: int) -> int:
        """Return how many more free bytes the store needs for `size` bytes plus the reserve, or 0 if there is room."""
        free = self._store.free()
        return 0 if free is None else max(0, size + RESERVE - free)

    def why_not(self, size: int) -> str:
        """Return the error message for a checkpoint of `size` bytes that does not fit into the store."""
        reserve = (
            "" if self._store.free() is None else f" and a reserve of {RESERVE / 1e6:,.0f} MB for the coordinators"
        )
        return (
            f"the store has no room for its {max(0.1, size / 1e6):,.1f} MB{reserve}. No older checkpoint can make way "
            "for it: free some space, or name another place with --checkpoint"
        )

    def make_room(self, size: int, *, full: bool = False) -> None:
        """Delete spare checkpoints, least useful first, until `size` bytes fit.

        `full` means that a write has failed for lack of space, so at least one checkpoint is deleted whatever free
        space the store reports. Raises NoRoom, without deleting anything, if the spare checkpoints are not enough.
        """
        if not (full or self.lacks(size)):
            return
        self._sweeper.sweep()
        lacks, spare = max(self.lacks(size), int(full)), [*self._kept.spare]
        if lacks > sum(one.size for one in spare):
            raise NoRoom(self.why_not(size))
        while lacks > 0:
            one = spare.pop(0)
            manifests.delete(self._store, one.name)
            lacks -= one.size
        self._kept = Kept(self._kept.needed, (*spare,))
        self._sweeper.sweep()

    def _divided(self, keys: Sequence[str]) -> tuple[list[str], list[str]]:
        """Return those of the checkpoints' `keys` that this run may delete, and those that belong to other runs."""
        names = dict.fromkeys(key.partition("/")[0] for key in keys)
        whole = [*manifests.whole(keys)]
        ours = {name for name in names if self._is_ours(name, whole) or self._is_worthless(name, whole)}
        mine = [key for key in keys if key.partition("/")[0] in ours]
        return mine, [key for key in keys if key.partition("/")[0] not in ours]

    def _is_ours(self, name: str, whole: Sequence[str]) -> bool:
        """Return whether this run wrote the checkpoint `name`, descends from it, or has overtaken it.

        Only checkpoints of a run that this one continues can be overtaken. That run may have trained on for a while,
        for example on a machine that was about to be reclaimed.
        """
        run, origins = manifests.run_of(name), self._origins()
        if run == self._run or manifests.is_continued(name, origins):
            return True
        reached = max((manifests.step_of(one) or 0 for one in whole if manifests.run_of(one) == self._run), default=0)
        return run in map(manifests.run_of, origins) and (manifests.step_of(name) or 0) < reached

    def _is_worthless(self, name: str, whole: Sequence[str]) -> bool:
        """Return whether the checkpoint has non-finite weights and this run resumed from a finite one of its run."""
        if name not in whole:
            return False
        begun = [one for one in self._origins() if one in whole and manifests.run_of(one) == manifests.run_of(name)]
        return any(self._summary_of(one).is_finite for one in begun) and not self._summary_of(name).is_finite

    def _summary_of(self, name: str) -> Checkpoint:
        return self._known.get(name) or summary_of(self._store, name)

    def _delete_abandoned(self, others: Sequence[str]) -> None:
        """Delete the incomplete checkpoints of other runs that have not changed since this worker's first checkpoint.

        If a run died before completing any checkpoint, no other run knows that its files may be removed, because it
        might still be writing from elsewhere. An unchanged list of files is taken as proof that it is dead.
        """
        halves = manifests.halves(others)
        if self._incomplete is None:
            self._incomplete = halves
        for name, keys in halves.items():
            if self._incomplete is not halves and self._incomplete.get(name) == keys:
                manifests.delete_keys(self._store, keys)
