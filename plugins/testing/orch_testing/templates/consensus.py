"""The template of a consensus backend."""

from orch_testing.templates.template import Template

README = """\
# orch-consensus-NAME

A consensus backend for orch whose replicas are clients of an external store. Here the store is a folder that all
coordinators share, with a lock and a file for each run. To use another store, such as etcd, rewrite the methods in
`orch_consensus_NAME/store.py`. The page "Writing a consensus plugin" of orch's manual explains the rules.

As it is, the backend needs a file system with working `flock`, and never deletes the files of ended runs. A coordinator
that is frozen during a write holds the lock, and keeps the others from leading until it continues or dies.

```console
$ pip install -e . pytest
$ pytest
$ orch plugins check consensus:NAME --consensus-opt "folder=$PWD/consensus"
$ orch run --consensus NAME --consensus-opt "folder=$PWD/consensus" train.py
```
"""

PLUGIN = '''\
"""The plugin's hooks. Coordinators and the command line call them, so they must not import torch."""

from collections.abc import Mapping
from pathlib import Path

from orch_consensus_NAME.replica import Replica
from orch_consensus_NAME.store import FolderStore
from orch_core.contracts.consensus import Consensus, ReplicaSpec
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_add_options() -> list[Option]:
    return [
        Option("folder", str, "", "The absolute path of a folder that all coordinators share."),
        Option("lease", float, 2.0, "The seconds after which a silent leader is replaced."),
    ]


@hookimpl
def orch_make_consensus(spec: ReplicaSpec, options: Mapping[str, OptionValue]) -> Consensus:
    folder = Path(str(options["folder"]))
    lease_s = float(options["lease"])
    if not folder.is_absolute():
        raise ConfigurationError("give --consensus-opt folder=PATH, the absolute path of a shared folder")
    if not lease_s > 0:
        raise ConfigurationError("give --consensus-opt lease=SECONDS a positive number")
    # Every run gets its own place in the store. Otherwise a job would find the state of an earlier one.
    return Replica(spec.id, FolderStore(folder / spec.run_key), lease_s)
'''

STORE = '''\
"""The client of the external store. Each method is one atomic, durable transaction, and raises OSError on failure."""

import fcntl
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from orch_core.filesystem import flush_folder, write_atomically


@dataclass(frozen=True, slots=True)
class Record:
    """Everything that the store holds for one run."""

    revision: int = 0  # grows with every write, so followers can see that the leader is alive
    term: int = 0  # grows with every new leadership
    leader: str | None = None
    document: bytes | None = None
    document_term: int = 0
    document_index: int = 0


class FolderStore:
    """The record of one run, in a file. A write returns the new record, or None if its condition does not hold."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def open(self) -> None:
        # Whoever can write the document can make the workers run any code, so the folder is private.
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        flush_folder(self._folder.parent)

    def read(self) -> Record:
        try:
            header, _, document = (self._folder / "record").read_bytes().partition(b"\\n")
        except FileNotFoundError:
            return Record()
        record = Record(**json.loads(header))
        return replace(record, document=document) if record.document_index else record

    def acquire(self, leader: str, revision: int) -> Record | None:
        """Make `leader` the leader of a new term, if nothing was written since `revision`."""
        return self._write(
            condition=lambda old: old.revision == revision,
            change=lambda old: replace(old, term=old.term + 1, leader=leader),
        )

    def renew(self, term: int) -> Record | None:
        """Show that the leader of `term` is alive, if that term lasts."""
        return self._write(condition=lambda old: _lasts(old, term), change=lambda old: old)

    def release(self, term: int) -> Record | None:
        """End `term`, so that the next leader need not wait for the lease to expire."""
        return self._write(condition=lambda old: _lasts(old, term), change=lambda old: replace(old, leader=None))

    def put(self, term: int, document: bytes) -> Record | None:
        """Store `document`, if `term` lasts. This condition stops a leader that does not know that it was replaced."""
        return self._write(
            condition=lambda old: _lasts(old, term),
            change=lambda old: replace(old, document=document, document_term=term, document_index=old.revision + 1),
        )

    def _write(self, condition: Callable[[Record], bool], change: Callable[[Record], Record]) -> Record | None:
        with (self._folder / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # released when the file is closed, or the process dies
            old = self.read()
            if not condition(old):
                return None
            new = replace(change(old), revision=old.revision + 1)
            header = json.dumps(asdict(replace(new, document=None))).encode()
            write_atomically(self._folder / "record", header + b"\\n" + (new.document or b""))
            return new


def _lasts(record: Record, term: int) -> bool:
    return record.term == term and record.leader is not None
'''

REPLICA = '''\
"""A replica that elects a leader through an external store, and keeps the document there.

The leader renews its lease by writing to the store. A follower takes over when the record has not changed for the
length of a lease, measured on the follower's own clock. Timing only decides when a leader is replaced. Safety comes
from the store, which refuses the writes of an earlier term.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor

from orch_consensus_NAME.store import FolderStore, Record
from orch_core.contracts.consensus import Committed, Consensus, ConsensusStatus, Leadership
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import CoordinatorId, Term

POLL_S = 0.05

logger = logging.getLogger(__name__)


class Replica(Consensus):
    """One coordinator's client of the store."""

    uses_external_store = True
    encrypts = False  # set this to True if the connections to your store are encrypted and authenticated

    def __init__(self, me: CoordinatorId, store: FolderStore, lease_s: float) -> None:
        self._me = me
        self._store = store
        self._lease_s = lease_s
        # A thread keeps the event loop responsive. Having only one keeps the requests in order, even cancelled ones.
        self._thread = ThreadPoolExecutor(1, "consensus")
        self._task: asyncio.Task[None] | None = None
        self._record = Record()  # the newest that this replica has seen
        self._record_seen_at = time.monotonic()
        self._leadership: Lease | None = None
        self._may_lead_at = 0.0
        self._is_connected = False
        self._last_error = ""  # a lasting error is logged once
        self._is_closed = False
        self._changed = asyncio.Event()

    async def start(self) -> None:
        try:
            await self._request(self._store.open)
        except OSError as error:
            raise ConfigurationError(f"the consensus store cannot be used ({error}): check --consensus-opt") from error
        self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        task, self._task = self._task, None
        self._stop()
        try:
            if task is not None:
                await task
        finally:
            self._thread.shutdown(wait=False)

    async def lead(self) -> Leadership:
        while self._leadership is None:
            if self._is_closed:
                raise LeadershipLost("the replica is closed")
            await self._changed.wait()
        return self._leadership

    async def watch(self) -> AsyncIterator[Committed]:
        index = 0
        while not self._is_closed:
            record = self._record
            if record.document is not None and record.document_index > index:
                index = record.document_index
                yield Committed(record.document, Term(record.document_term), index)
            else:
                await self._changed.wait()

    def status(self) -> ConsensusStatus:
        record = self._record
        leader = None if record.leader is None else CoordinatorId(record.leader)
        if leader == self._me and self._leadership is None:  # the record still names this replica's ended term
            leader = None
        role = "leader" if leader == self._me else "follower"
        return ConsensusStatus(self._me, role, Term(record.term), leader, self._is_connected, record.document_index)

    async def commit(self, leadership: Lease, document: bytes) -> None:
        """Write `document` in the term of `leadership`, or end that leadership and raise LeadershipLost."""
        if leadership is self._leadership:
            with contextlib.suppress(OSError):  # the write may have happened, which the next leader will find out
                if await self._request(lambda: self._store.put(leadership.term, document)):
                    return
        self.resign(leadership)
        raise LeadershipLost(f"term {leadership.term} has ended")

    def resign(self, leadership: Lease) -> None:
        """End `leadership`, and give the other replicas time to take over."""
        if leadership is self._leadership:
            self._may_lead_at = time.monotonic() + self._lease_s
            self._step_down()

    async def _run(self) -> None:
        """Take part in elections until the replica is closed, and then release its lease."""
        try:
            while not self._is_closed:
                with contextlib.suppress(OSError):  # the store may come back
                    await self._poll()
                await asyncio.sleep(POLL_S)
            if self._record.leader == self._me:
                with contextlib.suppress(OSError):  # the lease then expires
                    await self._request(lambda: self._store.release(self._record.term))
        finally:
            self._stop()

    async def _poll(self) -> None:
        """Read the record, and then renew, release or acquire the lease if that is due."""
        await self._request(self._store.read)
        record = self._record
        now = time.monotonic()
        silent_s = now - self._record_seen_at
        if self._leadership is not None:
            if silent_s > self._lease_s / 4:
                await self._request(lambda: self._store.renew(record.term))
        elif record.leader == self._me:  # this replica has resigned or restarted
            await self._request(lambda: self._store.release(record.term))
        elif (record.leader is None or silent_s > self._lease_s) and now >= self._may_lead_at:
            won = await self._request(lambda: self._store.acquire(self._me, record.revision))
            if won is not None and not self._is_closed:
                self._leadership = Lease(self, Term(won.term), won.document)
                self._notify()

    async def _request(self, transaction: Callable[[], Record | None]) -> Record | None:
        """Run a transaction, and remember the record that it returns. Raises OSError, also after a timeout."""
        try:
            async with asyncio.timeout(self._lease_s):
                record = await asyncio.get_running_loop().run_in_executor(self._thread, transaction)
            if record is not None and record.revision < self._record.revision:
                # Leading from an older record could repeat a term, and undo decisions that workers have acted on.
                raise OSError("it has lost commits of this run: stop the job, and resume it from its checkpoint")
        except OSError as error:
            if repr(error) != self._last_error:
                self._last_error = repr(error)
                logger.warning("the consensus store cannot be used: %r", error)
            self._is_connected = False
            self._step_down()
            raise
        self._is_connected = True
        self._last_error = ""
        if record is not None and record.revision > self._record.revision:
            self._record = record
            self._record_seen_at = time.monotonic()
            if self._leadership is not None and record.term != self._leadership.term:
                self._step_down()
            self._notify()
        return record

    def _step_down(self) -> None:
        if self._leadership is not None:
            self._leadership.ended.set()
            self._leadership = None

    def _stop(self) -> None:
        self._is_closed = True
        self._step_down()
        self._notify()

    def _notify(self) -> None:
        """Wake all waiting calls of `lead` and `watch`."""
        self._changed.set()
        self._changed.clear()


class Lease(Leadership):
    """A replica's leadership during one term."""

    def __init__(self, replica: Replica, term: Term, document: bytes | None) -> None:
        self.term = term
        self.document = document
        self.ended = asyncio.Event()
        self._replica = replica

    async def commit(self, document: bytes) -> None:
        await self._replica.commit(self, document)

    async def lost(self) -> None:
        await self.ended.wait()

    async def resign(self) -> None:
        self._replica.resign(self)
'''

TEST = '''\
"""The conformance tests that every backend must pass, and a test of the store's fencing."""

from collections.abc import Callable
from pathlib import Path

import pytest

from orch_consensus_NAME.store import FolderStore
from orch_core.testing.consensus import ConsensusConformance, PluginReplicas, Replicas

PLUGIN = "NAME"


class TestBackend(ConsensusConformance):
    @pytest.fixture
    def make_replicas(self, tmp_path: Path) -> Callable[[int], Replicas]:
        options = {"folder": str(tmp_path / "store")}
        return lambda count: PluginReplicas(PLUGIN, count, tmp_path, options)


def test_the_store_refuses_a_leader_that_does_not_know_that_it_was_replaced(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    old = store.acquire("c0", store.read().revision)
    assert old is not None
    assert store.acquire("c1", old.revision) is not None
    assert store.put(old.term, b"stale") is None
    assert store.read().document is None
'''

TEMPLATE = Template(
    kind="consensus",
    noun="backend",
    description="A consensus backend for orch: --consensus NAME",
    readme=README,
    modules={"store.py": STORE, "replica.py": REPLICA, "plugin.py": PLUGIN},
    commands=(
        'orch plugins check consensus:NAME --consensus-opt "folder=$PWD/consensus"',
        'orch run --consensus NAME --consensus-opt "folder=$PWD/consensus" train.py',
    ),
    test=TEST,
    dependencies=("orch-core>=0.2.0,<0.3",),
)
