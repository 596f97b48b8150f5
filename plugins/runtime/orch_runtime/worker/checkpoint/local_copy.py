"""Writing the final checkpoint to the job's local folder when the checkpoint store fails.

The script's thread writes this copy before the training state can change, while the background writer keeps trying the
store. The copy includes the tensors that checkpoints normally share, because those are kept in the failing store.

Members that use the same folder take turns under a lock, and the first one writes the whole state. If it is killed, the
next member finds no manifest and starts again.

If the optimizer's state is divided among the members, each writes its own share instead, and the last to finish writes
the manifest. That works only if all members use the same folder.
"""

import fcntl
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.ids import MAIN, slot_and_incarnation
from orch_runtime.checkpoints import manifests
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.protocol.checkpoint.part_writers import News
from orch_runtime.worker.checkpoint.annotations import Annotations
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.storage_format import complete, missing, write
from orch_runtime.worker.checkpoint.write_queue import WriteQueue

LOCK = ".lock"
ATTEMPT = 0x7FFF  # names the files, so that uploading the copy replaces none of another checkpoint of that step

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class LocalCopy:
    """The component that writes the job's final checkpoint to a local `folder` if the checkpoint store fails.

    `folder` is None if the job needs no such fallback. The callback `warn` reports a failure to the user. All processes
    of a worker must call the same methods, except for `await_store_alone`.
    """

    folder: Path | None
    queue: WriteQueue
    annotations: Annotations
    ranks: LocalRanks
    news: Callable[[], News]
    warn: Callable[[str], None]
    #: Builds what this member writes of the copy. Set while the state of the final checkpoint is intact.
    make_part: Callable[[], Part] | None = None

    def await_store(self) -> None:
        """Wait until the final checkpoint is in the store.

        If the store fails or stalls, write the checkpoint to the job's local folder instead.
        """
        if self.make_part is not None:
            self.queue.wait_until_empty(lambda: not self.queue.is_store_failing)
        self.write_if_store_fails()
        self.make_part = None

    def await_store_alone(self, part: Part) -> None:
        """Wait until the store has received `part`, a checkpoint that this worker saves alone before it exits.

        If the store fails, write the checkpoint to the job's local folder instead. This method does nothing if there is
        no such folder, or if the worker has several processes.
        """
        if self.folder is not None and self.ranks.size == 1:  # ranks that are failing cannot agree on a copy
            self.queue.wait_until_empty(lambda: not self.queue.is_store_failing)
            if self.queue.is_store_failing:
                self._write(self.folder, part, is_wanted=True)

    def write_if_store_fails(self) -> None:
        """Write the final checkpoint to the job's folder if the store is failing for any process of this worker.

        A stalled store counts as failing. Repeated calls do not write the checkpoint again.
        """
        if self.folder is None:
            return
        ranks = self.ranks.gather("a failing store", (self.make_part is not None, self.queue.is_store_failing))
        if self.make_part is not None and all(can for can, _ in ranks) and any(must for _, must in ranks):
            part = self.make_part()
            self.make_part = None
            self._write(self.folder, part, is_wanted=not self._is_left_to_main(part))

    def _is_left_to_main(self, part: Part) -> bool:
        """Return whether to let the worker in slot `w0` save the checkpoint locally after the store has failed.

        The result is True if `w0` is another, living worker and has state that the other workers lack. A checkpoint
        written by this worker would miss that state.
        """
        if part.writers.count > 1 or not part.manifest["header"]["state"].get("mine"):
            return False
        mains = [worker for worker in self.news().living or () if slot_and_incarnation(worker)[0] == MAIN]
        return bool(mains) and part.writers.workers[0] not in mains

    def _write(self, folder: Path, part: Part, *, is_wanted: bool) -> None:
        """Write this worker's share of a checkpoint to the local `folder`, and the manifest if all shares are there.

        Nothing is written if `is_wanted` is false or the folder already has the checkpoint. Local rank 0 decides this
        for all processes of the worker.
        """
        part = replace(part, pooled=(), alone=ATTEMPT, is_tagged=True, last=True)
        began = time.monotonic()
        with ExitStack() as lock:

            def is_needed() -> bool:
                if part.writers.count == 1:
                    lock.enter_context(_locked(folder))
                return not manifests.exists(_store(folder), part.name)

            if not self.ranks.decided("the local copy", lambda: is_wanted and self._attempt(is_needed)):
                return
            is_written = self._attempt(partial(_write_part, folder, part))
            if self.ranks.combined("the files of the local copy", is_written, all) and not self.ranks.rank:
                self._attempt(partial(_complete, folder, part))
                self.annotations.discard_copy(partial(_discard_if_stored, folder, part.name))
        logger.info("event=local-copy name=%s s=%.1f", part.name, time.monotonic() - began)

    def _attempt(self, act: Callable[[], bool]) -> bool:
        try:
            return act()
        except Exception as error:  # noqa: BLE001 - the script may still save its model itself
            self.warn(f"no copy of the last checkpoint could be written to {self.folder}: {error}")
            return False


def _write_part(folder: Path, part: Part) -> bool:
    write(_store(folder), part, lambda: None)
    return True


def _complete(folder: Path, part: Part) -> bool:
    if missing(store := _store(folder), part):
        return False
    complete(store, part)
    run_checkpoints = [name for name in manifests.found(store) if manifests.run_of(name) == manifests.run_of(part.name)]
    for name in run_checkpoints[:-1]:  # a preempted worker tries again after each step
        manifests.delete(store, name)
    return True


def _discard_if_stored(folder: Path, name: str, store: CheckpointStore) -> None:
    """Delete the fallback copy of the checkpoint `name` from `folder` if that checkpoint has reached `store`."""
    if manifests.exists(store, name, last=True):
        manifests.delete(_store(folder), name)


def _store(folder: Path) -> CheckpointStore:
    return plugins.installed().make_checkpoint_store(str(folder))


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / LOCK).open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
