"""Writing a worker's last state into the job's folder, because the job's store fails to take it.

The script's thread writes the copy while the state is still intact, and the writer thread keeps trying the store. A
copy refers to no pooled tensor, because the pool is in that store.

The members that share the folder take turns under a lock, and the first one writes the whole state. If that member is
killed, the next one finds no manifest, and starts again. Only if the optimizer's state is divided between the members
does each write its own part, and the last one the manifest. Such a copy needs a folder that all members share.
"""

import fcntl
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_runtime.checkpoints import manifests
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.worker.checkpoint.storage_format import Part, complete, missing, write

LOCK = ".lock"
ATTEMPT = 0x7FFF  # names the files, so that uploading the copy replaces none of another checkpoint of that step

logger = logging.getLogger(__name__)


class LocalCopy:
    """The writer of a worker's local copy in `folder`. `warn` reports a failure to the user."""

    def __init__(self, folder: Path, ranks: LocalRanks, warn: Callable[[str], None]) -> None:
        self._folder, self._ranks, self._warn = folder, ranks, warn

    def write(self, part: Part, *, is_wanted: bool = True) -> None:
        """Write `part`, and complete its checkpoint if no other part is missing.

        All local ranks must call this. Nothing happens unless `is_wanted` is true on rank 0.
        """
        part, began = replace(part, pooled=(), alone=ATTEMPT, is_tagged=True, last=True), time.monotonic()
        with ExitStack() as lock:

            def is_needed() -> bool:
                lock.enter_context(self._locked() if part.writers.count == 1 else ExitStack())
                return not manifests.exists(self._store(), part.name)

            if not self._ranks.decided("the local copy", lambda: is_wanted and self._attempt(is_needed)):
                return
            is_written = self._attempt(lambda: self._write_part(part))
            if self._ranks.combined("the files of the local copy", is_written, all) and not self._ranks.rank:
                self._attempt(lambda: self._complete(part))
        logger.info("event=local-copy name=%s s=%.1f", part.name, time.monotonic() - began)

    def discard_if_stored(self, store: CheckpointStore, name: str) -> None:
        """Delete the copy of the checkpoint `name` if the job's `store` has that checkpoint after all."""
        if manifests.exists(store, name, last=True):
            manifests.delete(self._store(), name)

    def _write_part(self, part: Part) -> bool:
        write(self._store(), part, lambda: None)
        return True

    def _complete(self, part: Part) -> bool:
        store = self._store()
        if missing(store, part):
            return False
        complete(store, part)
        own = [name for name in manifests.found(store) if manifests.run_of(name) == manifests.run_of(part.name)]
        for name in own[:-1]:  # a preempted worker tries again after each step
            manifests.delete(store, name)
        return True

    def _attempt(self, act: Callable[[], bool]) -> bool:
        try:
            return act()
        except Exception as error:  # noqa: BLE001 - the script may still save its model itself
            self._warn(f"no copy of the last checkpoint could be written to {self._folder}: {error}")
            return False

    def _store(self) -> CheckpointStore:
        return plugins.installed().make_checkpoint_store(str(self._folder))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._folder.mkdir(parents=True, exist_ok=True)
        with (self._folder / LOCK).open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
