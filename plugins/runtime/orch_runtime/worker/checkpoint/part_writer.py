"""Writing one member's part of a checkpoint, and completing the checkpoint once all parts are in the store.

In a worker with several processes, each writes its own files. Like members, they coordinate only through the store.
"""

import errno
import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from tenacity import Retrying, retry_if_exception, stop_before_delay, wait_exponential

from orch_core import failpoints
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import Unreachable
from orch_core.contracts.ids import WorkerId
from orch_runtime.checkpoints import block_index, manifests, tensor_pool
from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially
from orch_runtime.local.priority import reset_priority
from orch_runtime.protocol.checkpoint.part_writers import News, left_to, why_given_up
from orch_runtime.protocol.checkpoint.records import Start
from orch_runtime.worker.checkpoint import cost_metrics
from orch_runtime.worker.checkpoint.base_writer import BaseLost, BaseWriter
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.cleanup import CheckpointCleanup, NoRoom
from orch_runtime.worker.checkpoint.pool_writer import PoolWriter, TensorChanged
from orch_runtime.worker.checkpoint.reporter import CheckpointReporter, warnings
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.save_schedule import SaveSchedule
from orch_runtime.worker.checkpoint.spare_units import SpareUnits
from orch_runtime.worker.checkpoint.storage_format import complete, decline, missing, write
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.write_queue import JOINED_PER_S, QueuedPart, WriteQueue

PATIENCE_S = 60.0  # the wait for other members' parts, or ten times as long as this member's part took if that is more
ROOM_S = 10.0  # the wait for the first member to delete older checkpoints from a full disk
TRANSIENT_RETRY_S = 2.0  # how long a write is repeated after errors, unless it is that of the final checkpoint
POLL_S = 0.1
LIST_EVERY = 30  # polls. NFS remembers that a file is missing until its folder is listed
POLLS_PER_S = 500  # the total polling rate of all members that wait for the final checkpoint to be completed


logger = logging.getLogger(__name__)


class Abandoned(Exception):
    """The exception that stops the writing of a checkpoint that is no longer needed or cannot be completed."""


@dataclass(eq=False, repr=False)
class PartWriter:
    """The background thread that opens the checkpoint store and writes the checkpoint data that the worker queues.

    The callback `start_record` returns the description of how the current run began. The callback `agreed_at` returns
    the global step at which the members last found their states equal, or None if there is only one member.
    """

    connection: StoreConnection
    queue: WriteQueue
    schedule: SaveSchedule
    reporter: CheckpointReporter
    policy: RetentionPolicy
    news: Callable[[], News]
    start_record: Callable[[], Start]
    pool: PoolWriter
    before_part: Callable[[], None]
    agreed_at: Callable[[], int | None]

    def __post_init__(self) -> None:
        self._bases = BaseWriter(self.reporter.warn, alternates=self.policy.keep.last > 1)
        self._thread: threading.Thread | None = None
        self._cleanup: CheckpointCleanup | None = None
        self._keys: list[str] = []  # of all saves under the newest name, if this process writes their manifests
        self._is_written = False  # this process has written its file of the current part
        self._has_failed = False  # the previous checkpoint
        self.cpu_s = 0.0  # the processor time that writing parts has taken so far

    def start(self) -> None:
        """Start the writer thread, unless that has been done."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="orch-checkpoints", daemon=True)
            self._thread.start()

    def close(self, at_most_s: float) -> None:
        """Wait until the background thread has written all queued checkpoint data and has exited.

        If the store stalls or `at_most_s` seconds pass, give up the remaining data and return.
        """
        if self._thread is None:
            return
        self.queue.close()
        self.connection.close()
        began = time.monotonic()
        while self._thread.is_alive():
            left_s = min(self.queue.stalls_at(began), began + at_most_s) - time.monotonic()
            if left_s <= 0:
                # The script continues, and may change the tensors.
                why = f"the store has not answered for {self.queue.patience_s:.0f} s"
                self.queue.abandon(partial(self.reporter.failed, why=why))
                return
            self._thread.join(left_s)

    def _run(self) -> None:
        reset_priority()
        compute_serially()
        self.connection.open()
        while (task := self.queue.next()) is not None:
            if not isinstance(task, QueuedPart):
                task()
            else:
                self.before_part()
                began = time.thread_time()
                self._write_queued(task)
                self.cpu_s += time.thread_time() - began
                del task  # it holds the memory of the copy
                self.queue.part_done()

    def _write_queued(self, queued: QueuedPart) -> None:
        """Write this member's share of a checkpoint. One of the members then also writes the manifest.

        Errors are logged or reported to the leader instead of being raised, so that training continues.
        """
        (part, size, costs) = queued
        self._is_written = False
        has_failed = True

        def attempt() -> None:
            try:
                self._write(part, size, costs)
            except Exception:
                if part.last:
                    self.queue.met_error()
                raise

        try:
            self.retry(attempt, math.inf if part.last and not part.alone else TRANSIENT_RETRY_S)
            has_failed = False
        except Abandoned as why_not:
            logger.warning("event=checkpoint-given-up name=%s why=%r", part.name, str(why_not))
            if part.last:
                self.reporter.failed(part, str(why_not), is_written=self._is_written)
            self.schedule.missed()
            costs.failed(cost_metrics.GIVEN_UP)
        except Exception as error:  # noqa: BLE001 - training continues whatever a store plugin raises
            self.reporter.failed(part, str(error) or type(error).__name__, is_written=self._is_written)
            self.schedule.missed()
            costs.failed(cost_metrics.reason_of(error))
        self._has_failed = has_failed
        if part.last:
            self.queue.last_done(has_failed=has_failed)
        costs.end()

    def retry(self, act: Callable[[], None], patience_s: float = TRANSIENT_RETRY_S) -> None:
        """Call `act`, and retry after transient store errors for up to `patience_s` seconds from the first error."""
        try:
            act()
        except Exception as error:
            if not (self.policy.retry_s and _is_transient_error(error)):
                raise
            Retrying(
                retry=retry_if_exception(_is_transient_error),
                wait=wait_exponential(multiplier=0.2, max=1.0),
                stop=stop_before_delay(min(patience_s, self.policy.retry_s)),
                before_sleep=lambda _: self.queue.made_progress(),
                reraise=True,
            )(act)

    def opened(self) -> tuple[CheckpointStore, CheckpointCleanup]:
        """Return the checkpoint store, and the object that deletes old checkpoints from it.

        Call this only from the thread that writes checkpoints. Raises Unreachable if the store cannot be opened.
        """
        store = self.connection.for_writing()
        self._cleanup = self._cleanup or CheckpointCleanup(store, self.policy.keep, self.start_record, self.agreed_at)
        return store, self._cleanup

    def _write(self, part: Part, state_size: int, costs: cost_metrics.CostMetrics) -> None:
        (store, cleanup) = self.opened()
        queue = self.queue
        began = time.monotonic()
        if queue.alone is not None and (existing := manifests.at_least_as_new(store, part.name, last=queue.has_ended)):
            self._completed(existing, part)  # members that had to exit at the same time have saved the state
            costs.is_spare = True
            return
        if queue.heir_of is not None and not self._inherits(store, part, *queue.heir_of):
            costs.is_spare = True
            return
        if part.is_first:
            cleanup.tidy(part.name, begins=True)
        replaced = self._replaced_by(part)
        if part.writers.has_part and not self._is_written:  # an earlier attempt may have come further
            self._find_room(cleanup, part, state_size)
            self._retry_if_full(lambda: self._write_own(store, cleanup, part), cleanup, part, state_size)
            costs.written()
            self._is_written = True
        took = time.monotonic() - began
        queue.written(took)
        self.schedule.written(began, took)
        patience_s = max(PATIENCE_S + queue.joining_s, 10 * took)
        if not part.writers.has_part or part.manifest["owned"]:  # other members may have far more to write
            patience_s += state_size / JOINED_PER_S
        if self._await_parts(store, part, patience_s):
            if not part.last and manifests.exists(store, part.name, last=True):
                raise Abandoned("other members have saved the final state of this step")
            manifest = self._retry_if_full(lambda: complete(store, part), cleanup, part, state_size)
            cleanup.add(part.name, manifest)
            costs.whole(manifests.own_bytes(manifest) + manifests.added_bytes(manifest))
            self._completed(part.name, part)
            may_lack_best = self.policy.is_temporary and manifests.origins(manifest)
            for text in warnings(cleanup.there, manifest, None if may_lack_best else self.policy.keep.best):
                self.reporter.warn(text)
            _tidy(store, cleanup, part.name, replaced)

    def _write_own(self, store: CheckpointStore, cleanup: CheckpointCleanup, part: Part) -> None:
        def check() -> None:
            self._check(part, self.news())

        def find_room(uploads: int) -> None:
            self._await_room(cleanup, part, uploads)

        if part.last:
            failpoints.reach("final-part", manifests.step_of(part.name) or 0)
        try:
            pooled = self.pool.write(store, part, check, find_room)
            reduced = self._bases.write(store, part, check, find_room)
        except (TensorChanged, BaseLost) as error:
            if not part.last:  # for the final checkpoint, another member may yet write this part
                decline(store, part, str(error))
            raise
        write(store, reduced, check, pooled)

    def _replaced_by(self, part: Part) -> list[str]:
        """Record a new save, and return the keys of the files from earlier saves under the same checkpoint name.

        Those files can be deleted once the new save is complete.

        Only the first of the checkpoint's writers gets any keys. A member that takes over its duties must not delete
        the files, because the first writer may only be frozen, and may still write a manifest that refers to them.
        """
        if not part.is_first or part.alone:
            return []
        current_keys = {*part.all_keys}  # an earlier attempt at this save has recorded them
        earlier = [key for key in self._keys if key.startswith(f"{part.name}/") and key not in current_keys]
        self._keys = [*earlier, *part.all_keys]
        return earlier

    def _inherits(self, store: CheckpointStore, part: Part, name: str, is_due: Callable[[News], bool]) -> bool:
        """Return whether this worker, which joined after the last step, must write the final checkpoint.

        Normally the members that finished the training write it. This method waits for up to `PATIENCE_S` seconds, and
        returns True as soon as they are all gone. It returns False if the checkpoint appears in the store first, or if
        the time runs out.
        """
        until = time.monotonic() + PATIENCE_S
        while time.monotonic() < until:
            news = self.news()  # before listing the store, as in `_await_parts`
            if manifests.at_least_as_new(store, name, last=True):
                return False
            self._check(part, news)
            if is_due(news):
                return True
            time.sleep(POLL_S)
        return False

    def _completed(self, name: str, part: Part) -> None:
        self.queue.completed(name, part)
        if part.rank == 0:
            self.reporter.saved(name, part.save_request)

    def _retry_if_full[T](self, act: Callable[[], T], cleanup: CheckpointCleanup, part: Part, state_size: int) -> T:
        """Call `act`. If the disk has filled up since the last check, make room and call it once more."""
        try:
            return act()
        except OSError as error:
            if cost_metrics.reason_of(error) != cost_metrics.FULL:
                raise
        self._find_room(cleanup, part, state_size, full=True)
        return act()

    def _find_room(self, cleanup: CheckpointCleanup, part: Part, state_size: int, *, full: bool = False) -> None:
        """Ensure that the store has room for the checkpoint, or raise NoRoom.

        The first member deletes checkpoints that are not needed, and the others wait for that. This runs in the writer
        thread, because even a query for free space blocks on a hung disk.
        """
        if not part.is_first:
            self._await_room(cleanup, part, 0)
            return
        # Other members may have to write their blocks whole, and cannot make room for that. So count on the bases only
        # if another checkpoint can make up for this one. That one then asks for all the room that it may need.
        counts_on_bases = not (part.last or self._has_failed or self.policy.keep.best)
        shared = part.pooled_size + (block_index.total_bytes(part.manifest) if counts_on_bases else 0)
        cleanup.make_room(state_size - min(shared, cleanup.reusable), full=full)

    def _await_room(self, cleanup: CheckpointCleanup, part: Part, uploads: int) -> None:
        """Ensure that the store has room for this process's checkpoint data, or raise NoRoom.

        `uploads` is the size in bytes of the pooled tensors that are uploaded in addition to the main file. The first
        member's first process makes room by deleting old checkpoints. All other processes wait for it.
        """
        size = uploads + part.file_size
        until = time.monotonic() + ROOM_S
        if part.is_first:
            cleanup.make_room(size)
            return
        while cleanup.lacks(size):
            if time.monotonic() > until:
                raise NoRoom(cleanup.why_not(size))
            self._check(part, self.news())
            time.sleep(POLL_S)

    def _check(self, part: Part, news: News, missing: Sequence[WorkerId] = ()) -> None:
        """Raise Abandoned if the checkpoint being written is no longer needed or cannot be completed.

        Each call also restarts the timeout that detects a stalled store.
        """
        self.queue.made_progress()
        if why := self.queue.why_abandoned(part) or why_given_up(part.save_request, missing, news, last=part.last):
            raise Abandoned(why)

    def _await_parts(self, store: CheckpointStore, part: Part, patience_s: float) -> bool:
        """Wait for all members' files of a checkpoint, and return whether this process must now write the manifest.

        The job's final checkpoint must survive deaths. So the first living member also writes the files of dead
        members, and the others wait for the manifest in case that member dies, too. Table rows or optimizer state that
        only some members hold are written by a survivor that has a copy.
        """
        until = time.monotonic() + patience_s
        polls = itertools.count(1)
        spare = SpareUnits(store, part, lambda: self._check_final_state(part))
        while True:
            news = self.news()  # before listing the store: a member that is gone by now writes nothing afterwards
            has_final_state = part.last and self.queue.make_final_part is not None
            if not (part.is_first or has_final_state):
                return False
            is_standby = has_final_state and left_to(part.writers, (), news) is None  # an earlier member is alive
            has_units = has_final_state and bool(part.manifest["owned"])
            is_late = time.monotonic() > until
            listing = is_late or next(polls) % LIST_EVERY == 0

            absent: Sequence[int]
            if is_standby:
                if manifests.exists(store, part.name, listing=listing, last=True):
                    return False
                if is_late and not part.writers.has_part:  # only members that write a part can judge what is too slow
                    return False
                if has_units and (listing or spare.dead_writers(news)):
                    spare.write_missing(news)
                absent = _absent_parts(store, part) if is_late else []
            else:
                absent = _absent_parts(store, part)
                if has_final_state and (orphaned := left_to(part.writers, absent, news)):
                    self._take_over(store, part, orphaned)
                    absent = _absent_parts(store, part)
                if not absent and (not has_units or spare.write_missing(news)):
                    return part.rank == 0

            if self._is_saved_by_others(store, part):
                return False
            self._check_can_complete(store, part, absent, news, can_take_over=has_final_state)
            if is_late:
                raise TimeoutError(f"{_describe_delay(part, absent)} within {patience_s:.0f} s")
            time.sleep(max(POLL_S, len(part.writers.workers) / POLLS_PER_S) if is_standby else POLL_S)

    def _check_final_state(self, part: Part) -> None:
        """Raise Abandoned if the final checkpoint should be given up, or if the script may have changed its tensors."""
        self._check(part, self.news())
        if self.queue.make_final_part is None:
            raise Abandoned("a member is gone, and the script has continued before its share was written")

    def _take_over(self, store: CheckpointStore, part: Part, orphaned: Sequence[int]) -> None:
        """Write the checkpoint files that dead members left unwritten. Each local rank writes the files of its rank."""
        for index in sorted({*orphaned} & {*missing(store, part, own_rank=True)}):
            self._write_for_dead_member(store, part, index)

    def _check_can_complete(
        self, store: CheckpointStore, part: Part, absent: Sequence[int], news: News, *, can_take_over: bool
    ) -> None:
        """Raise Abandoned if there is no point in waiting longer for the checkpoint files of the `absent` members."""
        if why := self._why_incomplete(store, part, absent):
            raise Abandoned(why)
        awaited = [part.writers.workers[index] for index in absent if index != part.writers.index]
        self._check(part, news, () if can_take_over else awaited)
        if self.queue.alone is not None and self.queue.alone is not part:
            raise Abandoned("this worker must exit, and saves the whole state instead")

    def _why_incomplete(self, store: CheckpointStore, part: Part, absent: Sequence[int]) -> str:
        """Return why a member will never write its share of a checkpoint, or "" if all shares may still arrive.

        `absent` has the indices of the members whose shares are missing.
        """
        if part.writers.index in absent and (why := self.reporter.why_unwritten(part)):
            return why
        final = None if part.last else self.queue.final_part()
        if final is None or (final.name, final.writers) != (part.name, part.writers):
            return ""
        ahead = {*absent} - {*missing(store, final)}  # members write in order, so check the earlier save again
        is_skipped = ahead and ahead & {*missing(store, part)}
        return "a member has written its part of the final checkpoint instead" if is_skipped else ""

    def _is_saved_by_others(self, store: CheckpointStore, part: Part) -> bool:
        """Return whether a checkpoint that this worker is writing alone is redundant, as others have saved one.

        Another process of this worker may have noticed that already and skipped its own file. The caller should then
        stop waiting for that file.
        """
        queue = self.queue
        if part is not queue.alone and queue.heir_of is None:
            return False
        name = part.name if queue.heir_of is None else queue.heir_of[0]
        if existing := manifests.at_least_as_new(store, name, last=queue.has_ended):
            self._completed(existing, part)
        return bool(existing)

    def _write_for_dead_member(self, store: CheckpointStore, part: Part, index: int) -> None:
        """Write the share of the final checkpoint that belongs to the dead member at position `index`.

        Raises Abandoned if the script continues meanwhile, because it may then change the tensors.
        """
        make = self.queue.make_final_part

        def check() -> None:
            self._check(part, self.news())
            if self.queue.make_final_part is None:
                raise Abandoned(f"{part.writers.workers[index]} is gone, and its part is missing")

        if make is not None:
            logger.info("event=part-taken-over name=%s of=%s", part.name, part.writers.workers[index])
            other = make(index)
            write(store, other, check, self.pool.write(store, other, check, lambda _: None))
        check()


def _absent_parts(store: CheckpointStore, part: Part) -> list[int]:
    """Return the indices of the members whose checkpoint files this process still waits for.

    Only local rank 0 waits for the files of other local ranks.
    """
    return missing(store, part, own_rank=part.rank > 0)


def _describe_delay(part: Part, absent: Sequence[int]) -> str:
    if absent:
        return f"{part.writers.workers[absent[0]]} has not written its part"
    return "nobody has written the manifest"


def _is_transient_error(error: BaseException) -> bool:
    """Return whether `error` is a store error that may go away on a retry.

    Returns False for a full disk and for a timeout while waiting for another member, which are handled elsewhere.
    """
    is_of_store = isinstance(error, OSError | Unreachable) and not isinstance(error, TimeoutError)
    return is_of_store and getattr(error, "errno", None) not in (errno.ENOSPC, errno.EDQUOT)


def _tidy(store: CheckpointStore, cleanup: CheckpointCleanup, name: str, keys: Sequence[str]) -> None:
    """Delete the files that the new checkpoint `name` supersedes.

    These include older checkpoints. If the same step was saved before, `keys` lists the files of those saves. They are
    deleted, too, along with the files that list their shared tensors.

    Errors are only logged, because the new checkpoint is already complete.
    """
    try:
        files = [key for key in store.list(f"{name}/") if key.endswith(tensor_pool.REFERENCES)] if keys else []
        manifests.delete_keys(store, [*keys, *(key for key in files if f"{key.rsplit('.', 2)[0]}.json" in keys)])
        cleanup.tidy(name)
    except Exception as error:  # noqa: BLE001 - whatever a store plugin raises
        logger.warning("event=superseded-files-kept why=%r", str(error) or type(error).__name__)
