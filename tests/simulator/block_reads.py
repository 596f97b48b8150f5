"""Reads of blocks over simulated connections: the counterpart of `BlockReader`, `BlockServer` and `RequestLinks`."""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, NamedTuple

from orch_core.contracts.ids import WorkerId
from orch_runtime.protocol.worker.member_events import LinkBroken
from tests.simulator.checks import hold
from tests.simulator.script import Incarnation
from tests.simulator.weights import SIZES, Digest
from tests.simulator.world import Connection

if TYPE_CHECKING:
    from tests.simulator.block_script import BlockScript

REQUESTS = "requests"  # the label of these connections
PATIENCE_S = 1.0
DIAL_S = 2.0  # less than on a worker, so that the short partitions of random jobs reach it
DEADLOCK_S = 15.0  # no read takes this long after faults have stopped
RETRY_S = 0.002
MOST_DOUBLINGS = 8
JOINER_ATTEMPTS = 3

Rows = dict[int, Digest]  # by block


class Request(NamedTuple):
    version: int
    blocks: tuple[int, ...]


class BlockReads:
    """One worker's requests for blocks, and its answers to those of other workers."""

    def __init__(self, script: BlockScript) -> None:
        self._script = script
        self._worker = script.worker
        self._dialled: dict[WorkerId, Connection] = {}

    @property
    def members(self) -> tuple[WorkerId, ...]:
        """The members of the control thread's newest view."""
        assert self._worker.cluster_state is not None
        views = [view for view in (self._worker.cluster_state.view, self._worker.member.view) if view is not None]
        return max(views, key=lambda view: view.number).workers if views else ()

    def pull(self) -> Incarnation:
        """Read all blocks, and check that they have the values that belong to the reader's training state."""
        script = self._script
        version = script.versions.version
        if not version:
            return  # initial values are computed locally
        deadline = max(self._worker.world.now, script.swarm.until_s) + DEADLOCK_S
        missing = set(range(len(SIZES)))
        for attempt in itertools.count():
            for holder, blocks in self._routes(missing):
                rows = yield from self._ask(holder, Request(version, tuple(blocks)))
                wrong = [block for block, value in rows.items() if value != script.weights.values[block]]
                hold(not wrong, f"{self._worker.name} reads blocks {wrong} of {holder}, but not in version {version}")
                missing -= rows.keys()
                if not missing:
                    return
            self._worker.point("pull refused")
            if script.steps.ended:
                self._check_lost_by_fault(missing)
                return
            if attempt >= JOINER_ATTEMPTS and self._is_outrun:
                self._worker.point("version gone")
                self._worker.give_way(f"the members no longer have version {version}")
            hold(self._worker.world.now < deadline, f"{self._worker.name} waits for ever for blocks {missing}")
            yield RETRY_S * 2 ** min(attempt, MOST_DOUBLINGS)

    def receive(self, connection: Connection, payload: Request | Rows) -> None:
        if isinstance(payload, Request):
            self._worker.point("blocks asked")
            connection.send(self._worker, self._answer(payload))
        else:
            connection.frames.append(payload)
            self._worker.wake()

    def _routes(self, missing: set[int]) -> Iterator[tuple[WorkerId, set[int]]]:
        """Yield whom to ask for which blocks. The caller removes what it gets from `missing`."""
        yield self._worker.id, missing
        plan = self._script.steps.plan
        presumed = [*self._script.blocks_of.items()]
        self._worker.world.rng.shuffle(presumed)
        for member, blocks in presumed:
            if wanted := missing.intersection(blocks):
                assert plan is not None
                yield plan.view.workers[member], wanted
        for worker in self.members:
            yield worker, missing

    @property
    def _is_outrun(self) -> bool:
        """Whether the members have passed a barrier without this worker, so that its version may be gone."""
        steps = self._script.steps
        offered = steps.view.offered
        return steps.plan is None or (offered is not None and self._worker.id in offered[0].lagging)

    def _ask(self, holder: WorkerId, request: Request) -> Generator[float | None, None, Rows]:
        worker = self._worker
        if holder == worker.id:
            return self._answer(request)
        if holder not in self.members:
            return {}
        link = self._dialled.pop(holder, None) or (yield from self._dial(holder))
        if link is None:
            return {}
        link.send(worker, request)
        until = worker.world.now + PATIENCE_S
        worker.later(PATIENCE_S, worker.wake)
        while not link.frames:
            if link not in worker.connections or holder not in self.members or worker.world.now >= until:
                link.close(worker)
                return {}
            yield None
        self._dialled[holder] = link
        rows: Rows = link.frames.pop()
        return rows

    def _dial(self, holder: WorkerId) -> Generator[float, None, Connection | None]:
        """Connect to a member. Report a partition, which a view without a link between the two would not notice."""
        worker = self._worker
        world = worker.world
        peer = worker.simulation.workers[holder]
        view = worker.member.saw
        if not world.is_open(worker.host, peer.host):
            yield DIAL_S
            if not world.is_open(worker.host, peer.host):
                worker.hop(worker.feed, LinkBroken(view, holder, True))
        return world.connect(worker, peer, REQUESTS)

    def _answer(self, request: Request) -> Rows:
        versions = self._script.versions
        if not (readable := versions.readable(request.version, request.blocks)):
            return {}
        rows = dict(self._script.weights.kept)
        for record in versions.undo_to(request.version):
            rows |= record
        return {block: rows[block] for block in readable}

    def _check_lost_by_fault(self, missing: set[int]) -> None:
        """Check a read that fails after training, when no view can repair anything. A real script gets an error."""
        members = [self._worker.simulation.workers[worker] for worker in self.members]
        gone = [w.name for w in members if w.script.is_complete and missing & w.block_script.versions.blocks]
        hold(not gone, f"{gone} have exited with blocks that the script of {self._worker.name} still reads")
