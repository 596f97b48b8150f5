"""Deletion of old checkpoints that a job no longer needs.

:mod:`orch_runtime.protocol.checkpoint.ancestry` decides which ones these are. When several members write to the same
store, only the first of them deletes.
"""

import errno
import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_runtime.checkpoints import manifests, starts, tensor_pool
from orch_runtime.checkpoints.runs import RunsReader
from orch_runtime.protocol.checkpoint.ancestry import Deletions, Run, Runs
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, MetricEntries
from orch_runtime.protocol.checkpoint.records import Entry, Start, Trust
from orch_runtime.protocol.checkpoint.retention import Rule

ABANDONED_S = 600.0
RESERVE = 64 << 20  # bytes that a checkpoint leaves free for the coordinators' logs


class NoRoom(Exception):
    """The error raised when a store has too little free space for a checkpoint."""

    errno = errno.ENOSPC


@dataclass(eq=False, repr=False)
class CheckpointCleanup:
    """The garbage collector of one checkpoint store, which deletes a running job's superseded checkpoints.

    The callback `start` returns the description of how the current run began. The callback `agreed_at` returns the
    global step at which the members last found their states equal, or None if there is only one member.
    """

    store: CheckpointStore
    rule: Rule
    start: Callable[[], Start]
    agreed_at: Callable[[], int | None] = lambda: None

    def __post_init__(self) -> None:
        self._reader = RunsReader(self.store)
        self._sweeper = tensor_pool.Sweeper(self.store)
        self._spare: list[Checkpoint] = []
        self._incomplete: dict[tuple[str, ...], float] = {}  # the files of each, and when they were first seen
        self.there: Sequence[Checkpoint] = ()  # the checkpoints in this job's training history, oldest first
        self.reusable = 0  # bytes in the pool that the last two checkpoints share, and so probably the next one, too

    def add(self, name: str, manifest: Manifest) -> None:
        """Record a checkpoint that was just completed."""
        self._reader.forget([name])
        self.there = [
            *(checkpoint for checkpoint in self.there if checkpoint.name != name),
            manifests.known(name, manifest),
        ]

    def amend(self, name: str, metrics: MetricEntries) -> None:
        """Add `metrics` to the manifest of the checkpoint `name`, then delete checkpoints that are not needed.

        The new metrics may change which checkpoint is kept as the best one.

        Raises KeyError if the manifest is missing, and MalformedMessage if it is damaged. Errors of the store are not
        caught.
        """
        manifest: Manifest = {**manifests.read(self.store, name), **metrics}
        self.store.put(f"{name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
        self.add(name, manifest)
        self.tidy(name)

    def line(self) -> list[Checkpoint]:
        """Return summaries of the stored checkpoints that led to the current training state, oldest first.

        They include checkpoints of earlier runs from which this run was resumed.
        """
        return [entry.summary for entry in self._reader.read({*self.store.list("")}).run(self.start()).line]

    def tidy(self, newest: str, *, begins: bool = False) -> None:
        """Delete the checkpoints and metadata files that are no longer needed, including abandoned incomplete ones.

        `newest` names the checkpoint that is being written or was just completed.

        Pass `begins=True` if its writing is about to start. This also deletes incomplete checkpoints that earlier runs
        have left behind. But it keeps unused shared tensors, so that `newest` can reuse the uploads of a failed
        checkpoint.
        """
        keys = {*self.store.list("")}
        runs, run, deletions = self._decide(keys)
        if planned := deletions.checkpoints:  # another member may have added a score since a manifest was read
            self._reader.forget(planned)
            runs, run, deletions = self._decide(keys)
        incomplete = manifests.halves(sorted(keys))
        given_up = {name for name in incomplete if runs.is_given_up(name, run, newest)}
        dropped = given_up | ({*deletions.checkpoints} & {*planned})
        manifests.delete_keys(self.store, [key for key in sorted(keys) if key.partition("/")[0] in dropped])
        for start in deletions.starts:
            if start.run not in map(manifests.run_of, incomplete.keys() - given_up):
                self.store.delete(starts.key_of(start))
        if begins:
            self._delete_abandoned({name: incomplete[name] for name in incomplete.keys() - given_up if name < run.id})
        elif any(key.startswith(tensor_pool.POOL) for key in keys):
            self._sweeper.sweep()
            self._sweeper.restore(key for key in keys if key.partition("/")[0] not in dropped)

    def _decide(self, keys: Collection[str]) -> tuple[Runs, Run, Deletions]:
        stored = self._reader.read(keys)
        start = self.start()
        users = self._sweeper.users(keys)
        runs = Runs(_with_pooled(stored.entries.values(), users), [*stored.starts, start])
        run = runs.run(start)
        is_compared = bool(run.line) and run.line[-1].trust is Trust.COMPARED
        deletions = runs.deletions(run, self.rule, self.store.free(), None if is_compared else self.agreed_at())
        self.there = [entry.summary for entry in run.line]
        self._spare = _with_freed([stored.entries[name].summary for name in deletions.spare], users)
        last_two = [_contents(users.get(entry.name, ())) for entry in run.line[-2:]]
        self.reusable = sum(size for _, size in set.intersection(*last_two)) if last_two else 0
        return runs, run, deletions

    def lacks(self, size: int) -> int:
        """Return how many bytes must be freed to store `size` bytes and leave `RESERVE` free, or 0 if there is room."""
        free = self.store.free()
        return 0 if free is None else max(0, size + RESERVE - free)

    def why_not(self, size: int) -> str:
        """Return the error message for a checkpoint of `size` bytes that does not fit into the store."""
        reserve = "" if self.store.free() is None else f" and a reserve of {RESERVE / 1e6:,.0f} MB for the coordinators"
        return (
            f"the store has no room for its {max(0.1, size / 1e6):,.1f} MB{reserve}. No older checkpoint can make way "
            "for it: free some space, or name another place with --checkpoint"
        )

    def make_room(self, size: int, *, full: bool = False) -> None:
        """Delete expendable checkpoints, least useful first, until `size` more bytes fit into the store.

        Pass `full=True` after a write has failed for lack of space. At least one checkpoint is then deleted, even if
        the store reports enough free space.

        If deleting all expendable checkpoints would not free enough space, this keeps them and raises NoRoom.
        """
        if not (full or self.lacks(size)):
            return
        self._sweeper.sweep()
        missing_bytes = max(self.lacks(size), int(full))
        spare = self._spare
        if missing_bytes > sum(checkpoint.size for checkpoint in spare):
            raise NoRoom(self.why_not(size))
        while missing_bytes > 0:
            deleted = spare.pop(0)
            manifests.delete(self.store, deleted.name)
            missing_bytes -= deleted.size
        self._sweeper.sweep()

    def _delete_abandoned(self, halves: Mapping[str, Sequence[str]]) -> None:
        """Delete the incomplete checkpoints of earlier runs whose files have not changed for `ABANDONED_S`.

        The wait is needed for a run that has never completed a checkpoint. Nothing in the store shows whether such a
        run has died or is still writing from another host.
        """
        now = time.monotonic()
        before = self._incomplete
        self._incomplete = {(*keys,): before.get((*keys,), now) for keys in halves.values()}
        for keys, since in self._incomplete.items():
            if now - since > ABANDONED_S:
                manifests.delete_keys(self.store, keys)


def _with_pooled(entries: Iterable[Entry], users: Mapping[str, set[str]]) -> Iterator[Entry]:
    """Yield the checkpoint descriptions `entries`, each with its size set to the bytes that deleting it would free.

    That includes the tensors in the store's shared area that no other checkpoint uses. `users` maps each checkpoint's
    name to the keys of its tensors in that area.
    """
    uses = Counter(key for keys in users.values() for key in keys)
    for entry in entries:
        exclusive_bytes = sum(tensor_pool.size_of(key) for key in users.get(entry.name, ()) if uses[key] == 1)
        yield replace(entry, summary=replace(entry.summary, size=entry.summary.size + exclusive_bytes))


def _with_freed(spare: Sequence[Checkpoint], users: Mapping[str, set[str]]) -> list[Checkpoint]:
    """Return the checkpoints `spare`, each with the size that deleting it frees once those before it are deleted.

    `users` maps each checkpoint's name to the keys of its tensors in the pool.
    """
    uses = Counter(key for keys in users.values() for key in keys)
    sized = []
    for checkpoint in spare:
        keys = users.get(checkpoint.name, set())
        uses.subtract(keys)
        freed = sum(tensor_pool.size_of(key) for key in keys if not uses[key])
        sized.append(replace(checkpoint, size=checkpoint.size + freed))
    return sized


def _contents(keys: Iterable[str]) -> set[tuple[str, int]]:
    """Return the SHA-256 and size of the pooled tensors `keys`, which are equal for the two copies of a base."""
    return {(tensor_pool.sha256_of(key), tensor_pool.size_of(key)) for key in keys}
