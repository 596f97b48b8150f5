"""Reading the history of a checkpoint store: which runs (starts of a job) it has seen, and their checkpoints.

:mod:`orch_runtime.protocol.checkpoint.ancestry` uses this history to decide what to resume from and what to delete.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import replace

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import doubts, manifests, starts
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.checkpoints.known_damage import KnownDamage
from orch_runtime.checkpoints.tensor_pool import POOL
from orch_runtime.protocol.checkpoint.ancestry import Runs
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.records import Entry, Start, Trust

STORED = re.compile(rf"\.?[0-9a-f]{{11}}-|{POOL.rstrip('/')}(/|$)")  # a run's checkpoints and records, and the pool


def read(store: CheckpointStore) -> Runs:
    """Return the runs (starts of a job) that `store` records, with their checkpoints.

    Errors of the store are not caught, so that a failing store is never mistaken for an empty one.
    """
    return RunsReader(store, chooses=True).read({*store.list("")})


class RunsReader:
    """A reader that lists the training runs and checkpoints in one store, and caches their metadata files.

    Pass `chooses=True` if the result will be used to find the newest run. Reading then raises DamagedRecord if a
    damaged metadata file could lead to the wrong run.
    """

    def __init__(self, store: CheckpointStore, *, chooses: bool = False) -> None:
        self._store = store
        self._chooses = chooses
        self._entries: dict[str, Entry] = {}
        self._starts: dict[str, Start] = {}
        self._damage: KnownDamage | None = None

    def read(self, keys: Collection[str]) -> Runs:
        """Return a description of all runs in the store and of their checkpoints.

        `keys` must list all files in the store. Files that an earlier call has read are not read again.
        """
        entries = for_each(self._entry, [name for name in sorted(manifests.whole(keys)) if name not in self._entries])
        known = {**self._entries, **{entry.name: entry for entry in entries if entry is not None}}
        self._entries = {name: entry for name, entry in known.items() if f"{name}/{manifests.MANIFEST}" in keys}
        records = for_each(
            self._start, [key for key in sorted(keys) if starts.is_record(key) and key not in self._starts]
        )
        self._starts |= {starts.key_of(start): start for start in records if start is not None}
        self._starts = {key: start for key, start in self._starts.items() if key in keys}
        in_doubt = doubts.among(self._entries, keys)
        damage = self._damage = KnownDamage(self._store, keys, self._damage)
        listed = (_as_listed(entry, keys, in_doubt, damage) for entry in self._entries.values())
        return Runs(listed, self._starts.values())

    def forget(self, names: Iterable[str]) -> None:
        """Drop the cached manifests of the checkpoints `names`, because they may have been replaced."""
        for name in names:
            self._entries.pop(name, None)

    def _entry(self, name: str) -> Entry | None:
        try:
            manifest = manifests.read(self._store, name)
        except KeyError:  # deleted since the listing
            return None
        except MalformedMessage as error:
            return _unreadable(name, str(error))
        try:
            return entry_of(name, manifest)
        except (MalformedMessage, LookupError, TypeError, ValueError) as error:
            return _unreadable(name, f"{name} is damaged: {error!r}")

    def _start(self, key: str) -> Start | None:
        try:
            return starts.read(self._store, key)
        except starts.DamagedRecord:
            if not self._chooses or any(
                entry.run >= manifests.run_of(key) for entry in self._entries.values() if entry.start
            ):
                return None  # a manifest has the run's ancestry too, or a later run counts
            raise


def entry_of(name: str, manifest: Manifest) -> Entry:
    """Summarize the manifest of the checkpoint `name`, for deciding what to resume from and what to delete.

    The manifest may have been written by any release of orch.
    """
    return Entry(
        manifests.known(name, manifest),
        starts.start_of(manifests.run_of(name), manifest, manifests.origins(manifest)),
        trust=trust_of(manifest, is_marked=False),
        is_copy=bool(manifest.get("copy")) or any(".pooled." in key for key in manifests.files(manifest)),
        is_end=manifests.is_end(manifest),
        is_final=manifests.is_end(manifest) or bool(manifest.get("ended_by_script")),
        spoilt=manifests.spoilt(manifest),
        metric=manifests.metric(manifest),
        manifest=manifest,
    )


def trust_of(manifest: Manifest, *, is_marked: bool) -> Trust:
    """Return the result of comparing the writers' states, apart from marks for checkpoints in doubt.

    `is_marked` is true if the checkpoint's folder has the file `compared`.
    """
    has_digests = all("state_digest" in row for row in manifest["parts"])  # a difference would have left a mark
    trust = Trust(manifest.get("trust", Trust.COMPARED if has_digests else Trust.NOT_COMPARED))
    if is_marked and not manifest.get(manifests.LAST):  # a final save of the same step has its own result
        trust = Trust.COMPARED
    omits_blocks = "partitioned" in manifest and not manifest.get("compares_blocks")
    return Trust.NOT_COMPARED if trust is Trust.COMPARED and omits_blocks else trust


def _as_listed(entry: Entry, keys: Collection[str], in_doubt: Collection[str], damage: KnownDamage) -> Entry:
    """Update a checkpoint's `entry` from `keys`, a listing of its store.

    The listing shows whether files are lost, and whether the checkpoint is marked as verified. `in_doubt` has the
    names of the checkpoints that are marked as possibly corrupted.
    """
    if entry.name in in_doubt:
        entry = replace(entry, trust=Trust.IN_DOUBT)
    elif f"{entry.name}/{manifests.COMPARED}" in keys and entry.manifest:
        entry = replace(entry, trust=trust_of(entry.manifest, is_marked=True))
    return replace(entry, damage=entry.damage or damage.why_unusable(entry.manifest))


def _unreadable(name: str, why: str) -> Entry:
    return Entry(Checkpoint(name, manifests.step_of(name) or 0, is_beginning=False), damage=why)
