"""Opening a worker's checkpoint store, and finding out which members share it."""

import errno
import logging
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field

from tenacity import Retrying, retry_if_not_result, sleep_using_event, wait_exponential

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, OrchError, PluginError, Unreachable
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.worker.checkpoint import cost_metrics

OPENING_S = 10.0  # training begins without a store that takes longer to open
REOPENING_S = 30.0  # the longest pause between two attempts
SETTLED_S = 1.0  # concurrent writes to one key are assumed to finish within this time
IDENTITY = "store"  # the key of a random number by which members find out whether they see the same store
PROVISIONAL = b" "  # follows that number while a concurrent write may still replace it
PERMANENT_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class StoreConnection:
    """A worker's checkpoint store, which the writer thread opens so that a hung store cannot block the script.

    `open_store` is the function that opens it, or None if the job has no store. The condition variable `changed`
    protects the attributes that hold the outcome. `is_shared` is true if the user has chosen a store outside the job's
    folder.
    """

    open_store: Callable[[], CheckpointStore] | None
    changed: threading.Condition
    _: KW_ONLY
    one_host: bool
    is_shared: bool = False
    store: CheckpointStore | None = None
    store_id: int | None = None  # equal for members that see the same store; 0: unusable; None: not known yet
    error: str = ""  # why `store_id` is 0
    refusal: str = ""  # the error, if it is permanent until the user changes something
    on_reopened: Callable[[int], None] = lambda store_id: None
    on_warning: Callable[[str], None] = lambda text: None
    _is_opening: bool = False  # possibly for longer than OPENING_S
    _closed: threading.Event = field(default_factory=threading.Event)

    @property
    def is_configured(self) -> bool:
        """Whether the job has a checkpoint store."""
        return self.open_store is not None

    @property
    def is_started(self) -> bool:
        """Whether the first attempt to open the store is over, successful or not."""
        return self.store_id is not None

    def open(self) -> None:
        """Open the store, and keep trying in the background if that fails. Call from the writer thread."""
        if not self._attempt():
            threading.Thread(target=self._keep_trying, name="orch-reopens-store", daemon=True).start()

    def close(self) -> None:
        """Stop the background attempts to open the store."""
        self._closed.set()

    def for_writing(self) -> CheckpointStore:
        """Return the store, after another attempt if it is not open yet. Raises Unreachable."""
        if not (self.store_id or self._attempt()):
            raise Unreachable(self.error)
        assert self.store is not None
        return self.store

    def _keep_trying(self) -> None:
        self._closed.wait(SETTLED_S)
        Retrying(
            retry=retry_if_not_result(bool),
            wait=wait_exponential(max=REOPENING_S),
            sleep=sleep_using_event(self._closed),
        )(lambda: self._closed.is_set() or self.store_id or self._attempt())

    def _attempt(self) -> bool:
        self._is_opening = True
        store_id, error = self._try_open()
        self._is_opening = False
        with self.changed:
            is_late = self.store_id == 0
            if not self.store_id:
                self.store_id = store_id
                self.error = error
            self.changed.notify_all()
        if store_id and is_late:
            self.on_reopened(store_id)
        return bool(store_id)

    def await_id(self) -> int:
        """Wait up to `OPENING_S` for :meth:`open`, and return the store's id, or 0 if the store is unusable."""
        with self.changed:
            if not self.changed.wait_for(lambda: self.store_id is not None, OPENING_S):
                self.store_id = 0
                self.error = f"the store has not answered for {OPENING_S:.0f} s"
            return self.store_id or 0

    def agreed_id(self, ranks: LocalRanks) -> int:
        """Return the store's id, or 0 if any process of this worker cannot use the store.

        All processes of the worker must call this.
        """
        ids = ranks.gather("opening the checkpoint store", self.await_id())
        return ids[0] if all(ids) else 0

    def for_reading(self) -> CheckpointStore:
        """Return the store, opening it in the calling thread if it is not open yet.

        Raises:
            ConfigurationError: The job has no store.
            TimeoutError: The writer thread is still trying to open the store.
        """
        store = self.store = self.store or self._reopen()
        return store

    def _reopen(self) -> CheckpointStore:
        if self.open_store is None:
            raise ConfigurationError("this job has no store for checkpoints")
        if self._is_opening:
            raise TimeoutError(self.error)
        return self.open_store()

    def _try_open(self) -> tuple[int, str]:
        """Open the store. Return its id and "", or 0 and the error message."""
        assert self.open_store is not None
        try:
            store = self.open_store()
            store_id = 1 if self.one_host else _identity(store)
            if not self.one_host and self.is_shared:
                _try_writing(store)
        except Exception as error:  # noqa: BLE001 - a store plugin may raise anything
            why = str(error) or type(error).__name__
            self.refusal = why if self.is_shared and _is_refusal(error) else ""
            if why != self.error:
                logger.warning("event=no-checkpoints why=%r", why)
                cost_metrics.failed(cost_metrics.reason_of(error))
            return 0, why
        self.store = store
        self.refusal = ""
        self._report_warnings(store)
        return store_id, ""

    def _report_warnings(self, store: CheckpointStore) -> None:
        try:
            for text in store.warnings():
                self.on_warning(text)
        except Exception as error:  # noqa: BLE001 - an older plugin may lack the method, or use its name otherwise
            logger.info("event=no-store-warnings why=%r", error)


def _try_writing(store: CheckpointStore) -> None:
    """Write and delete an empty object, because credentials may permit only reading. Raises the store's errors."""
    store.put(key := f"trial-{secrets.token_hex(6)}", b"")
    with suppress(OrchError, OSError):  # checkpoints can be written all the same
        store.delete(key)


def _is_refusal(error: Exception) -> bool:
    has_permanent_errno = isinstance(error, OSError) and error.errno in PERMANENT_ERRNOS
    return has_permanent_errno or isinstance(error, ConfigurationError | PluginError | PermissionError)


def _identity(store: CheckpointStore) -> int:
    """Return the random non-zero number that identifies `store`, writing one if the store has none yet."""
    if not _has_identity(store):
        proposed = secrets.token_hex(6).encode()
        try:
            store.put_if_absent(IDENTITY, proposed)
        except ConfigurationError:  # the store has no conditional writes
            if not _has_identity(store):  # the refusal can take seconds, in which another host may settle the number
                store.put(IDENTITY, proposed + PROVISIONAL)
    if (identity := store.get(IDENTITY)).endswith(PROVISIONAL):
        time.sleep(SETTLED_S)
        identity = store.get(IDENTITY).removesuffix(PROVISIONAL)
        store.put(IDENTITY, identity)
    return int(identity, 16) or 1


def _has_identity(store: CheckpointStore) -> bool:
    try:
        store.get(IDENTITY)
    except KeyError:
        return False
    return True
