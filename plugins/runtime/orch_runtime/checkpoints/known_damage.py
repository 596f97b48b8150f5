"""The damage to checkpoints that can be known without reading their tensors.

A file is *lost* if it is missing, or if a reader has found it damaged (:mod:`.damage_notes`) and it still is. A
checkpoint is unusable if one of its own files is lost, or every copy of a base that it needs.

Lost frozen weights do not make a checkpoint unusable, because the script may have the same values. The same holds for
the bases of a table that has never been updated.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import cached_property

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import block_bases, block_index, damage_notes, manifests, tensor_pool, verified_reads
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.protocol.checkpoint.manifest_types import FileRow, Manifest


@dataclass(frozen=True, slots=True)
class _Bases:
    """The keys of the bases that one part uses."""

    trained: frozenset[str]
    untrained: frozenset[str]


class KnownDamage:
    """The judge of the checkpoints in one listing `keys` of a store. Errors of the store propagate.

    A process that lists the store again can pass its `previous` judge, so that unchanged files are not read again.
    """

    def __init__(self, store: CheckpointStore, keys: Collection[str], previous: KnownDamage | None = None) -> None:
        self._store = store
        self._keys = keys
        self._bases: dict[str, _Bases] = {}  # by the key of their list
        self._is_damaged: dict[str, bool] = {}  # by the key of a file that has a note
        if previous is not None:
            self._bases = {key: bases for key, bases in previous._bases.items() if key in keys}
            # A job repairs only the tensors in the pool, and these are the only files that new checkpoints share.
            self._is_damaged = {
                key: True
                for key, is_damaged in previous._is_damaged.items()
                if is_damaged and key in keys and not key.startswith(tensor_pool.POOL)
            }

    def why_unusable(self, manifest: Manifest) -> str:
        """Return why the checkpoint with this `manifest` cannot be loaded, or "" if no reason is known."""
        if why := self._first_loss(manifests.files(manifest)):
            return why
        try:
            return self._first_lost_base(key for bases in self._bases_of(manifest) for key in bases.trained)
        except MalformedMessage as error:
            return str(error)

    def lost_frozen(self, manifest: Manifest) -> str:
        """Describe a loss that only a script with the checkpoint's frozen weights can make up for, or return ""."""
        files = [row["references"] for row in manifest["parts"] if "references" in row]
        try:
            lists = for_each(lambda file: tensor_pool.references(self._store, file), files)
            untrained = [key for bases in self._bases_of(manifest) for key in bases.untrained]
        except MalformedMessage as error:
            return str(error)
        frozen = (reference.key for references in lists for reference in references.values())
        return self._first_loss(frozen) or self._first_lost_base(untrained)

    def _first_loss(self, keys: Iterable[str]) -> str:
        return next(filter(None, map(self._why_lost, keys)), "")

    def _first_lost_base(self, keys: Iterable[str]) -> str:
        for key in sorted(keys):
            if why := self._why_lost(key):
                copies = self._copies.get(tensor_pool.sha256_of(key), ())
                if all(map(self._is_still_damaged, copies)):
                    return why
        return ""

    @cached_property
    def _copies(self) -> dict[str, list[str]]:
        """The pool's keys by their SHA-256, from a new listing.

        The first listing is not atomic. It may have the manifest of a checkpoint that was completed meanwhile, and lack
        its bases.
        """
        return block_bases.copies(self._store)

    def _why_lost(self, key: str) -> str:
        if key not in self._keys:
            return tensor_pool.why_missing(key)
        return f"{key} is damaged" if self._is_still_damaged(key) else ""

    def _is_still_damaged(self, key: str) -> bool:
        if f"{key}{damage_notes.SUFFIX}" not in self._keys:
            return False
        if key not in self._is_damaged:
            section = damage_notes.read(self._store, key)
            self._is_damaged[key] = section is not None and not verified_reads.is_intact(self._store, section)
            if not self._is_damaged[key]:
                damage_notes.withdraw(self._store, key)
        return self._is_damaged[key]

    def _bases_of(self, manifest: Manifest) -> list[_Bases]:
        """Return the bases of each part. Raises MalformedMessage if a list of bases is missing or damaged."""

        def read(file: FileRow) -> _Bases:
            references = tensor_pool.references(self._store, file)
            trained = frozenset(
                reference.key
                for name, reference in references.items()
                if not block_index.is_untrained(manifest, block_index.table_of(name))
            )
            return _Bases(trained, frozenset(reference.key for reference in references.values()) - trained)

        files = [row["bases"] for row in manifest.get("parts", ()) if "bases" in row]
        new = [file for file in files if file["key"] not in self._bases]
        self._bases |= zip((file["key"] for file in new), for_each(read, new), strict=True)
        return [self._bases[file["key"]] for file in files]
