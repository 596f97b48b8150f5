"""Assigning, loading and moving the blocks into which partitioned weights, such as embedding tables, are split.

Each block is held by a few members, and no other process ever loads it. When a job starts or resumes, the workers
therefore wait for the first view, which assigns all blocks. Each member then initializes its own blocks, or reads them
from the checkpoint. No transfer is needed, because any worker can produce any block at that time.

In a job with partitioned weights, every member holds the whole optimizer state of the ordinary parameters.

:mod:`.block_training` describes what happens to the blocks in a training step.
"""

import json
import math
import time
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from torch import Tensor

from orch_core.contracts.cluster_state import Cause
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step, WorkerId
from orch_core.contracts.partitioned import PartitionedState
from orch_core.contracts.sync import BlockPlacement
from orch_runtime.dataplane.step.barrier import NOT_HERE
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup
from orch_runtime.messages.status import BlockStatus
from orch_runtime.protocol.worker.block_commit import UNDO_BYTES
from orch_runtime.protocol.worker.optimizer_ownership import OptimizerOwnership
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.stored_blocks import StoredBlocks, block_blob, block_name, damage_decision
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.servers import block_checks
from orch_runtime.worker.servers.held_blocks import HeldBlocks
from orch_runtime.worker.servers.owners import Owners
from orch_runtime.worker.state.changed_rows import ChangedRows
from orch_runtime.worker.state.digests import digests_of
from orch_runtime.worker.view.control_bridge import ControlBridge

RECORDING_S = 30.0  # the wait for the leader to record a damaged block; after that, a replacement finds it again
URGENT_HASHING_S = 1.0  # in a job that is being stopped, saving the blocks matters more than comparing them
MISSED_STEP = "it holds blocks, but has missed the gradients of a step"


class BlockOwners(Owners):
    """The manager of this worker's blocks of partitioned weights, which also tracks who holds the other blocks.

    `states` has each set of partitioned weights, such as an embedding table, by name.

    Attributes:
        held: This worker's blocks of each set, by the set's name.
        blocks_of: A map from a member's index in the view to its blocks of each set. It omits members without blocks.
        reported: The blocks of each set whose gradient norm this member reports. Each block has exactly one reporter.
        was_adopted: Whether the worker has received a training state, which supersedes the script's initial values.
        asks_for_comparison: Whether the view gives up copies, so that the holders should first compare all blocks. A
            preempted holder has no time for that. Whoever starts the comparison resets this.
        why_too_large: An error message if the blocks that this worker will receive exceed its memory, otherwise "".
    """

    def __init__(
        self,
        states: Mapping[str, PartitionedState[Tensor]],
        placement: BlockPlacement,
        setting: WorkerSettings,
        bridge: ControlBridge,
    ) -> None:
        self.held: dict[str, HeldBlocks] = {}
        self._units: list[tuple[HeldBlocks, int]] = []
        for name, state in states.items():
            held = self.held[name] = HeldBlocks(name, state, len(self._units), UNDO_BYTES // len(states))
            self._units += [(held, block) for block in range(state.layout.count)]
        sizes = [held.state.layout.bytes_of(block) for held, block in self._units]
        names = [block_name(held.name, block) for held, block in self._units]
        ownership = OptimizerOwnership(sizes, placement.step_bytes, of_blocks=True)
        super().__init__(names, ownership, placement.place, setting.spec.sync, bridge)
        self._is_standalone = setting.alone
        self._copies = placement.copies
        self._placement = placement
        self._servers = setting.spec.servers
        self._saves = bool(setting.spec.checkpoint)
        self._fits = partial(block_checks.fits_stand_in, saves=self._saves, devices=len(setting.devices.devices))
        self._workers: Sequence[WorkerId] = ()  # of the view that the script has entered
        self._index = 0
        self._stored: StoredBlocks | None = None  # the checkpoint that has the blocks which are held but not loaded
        self._status = BlockStatus()
        self._final_digests: tuple[dict[str, int], tuple[int, ...]] | None = None  # with the versions that they are of
        self.blocks_of: dict[int, dict[str, list[int]]] = {}
        self.reported: dict[str, list[int]] = {}
        self.why_too_large = ""
        self.was_adopted = False
        self.asks_for_comparison = False
        self.report_status()

    @property
    def versions(self) -> dict[str, int]:
        """The number of updates so far of each set of partitioned weights, by name.

        These counts are part of every worker's training state.
        """
        return {name: held.version for name, held in self.held.items()}

    @property
    def changes(self) -> dict[str, ChangedRows]:
        """The record of the rows that checkpoints have to store, for each set of partitioned weights by name."""
        return {name: held.changes for name, held in self.held.items()}

    @property
    def awaits_assignment(self) -> bool:
        """Whether this worker has read a checkpoint, but has yet to load its share of the partitioned weights.

        It learns which blocks of those weights to load when it enters a view.
        """
        return self._stored is not None

    def holders_of(self, held: HeldBlocks, block: int) -> list[WorkerId]:
        """Return the workers that hold `block` of the partitioned weights, in the view that the script is using.

        The list is empty before the script has entered its first view.
        """
        holders = self._ownership.holders
        return [self._workers[member] for member in holders[held.first + block]] if holders else []

    # ---------------------------------------------------------------- states and views

    def adopt(self, step: Step, versions: Mapping[str, int], stored: StoredBlocks | None) -> None:
        """Discard this worker's blocks of partitioned weights, because it has received the training state for `step`.

        `versions` says how often each set of weights, such as a table, has been updated in that state. If the state
        comes from a checkpoint, `stored` gives access to the saved blocks. Otherwise it is None.

        For step 0 nothing is discarded, because the blocks' initial values are still valid.
        """
        if step > 0:  # otherwise any blocks here have their initial values, and are still valid
            self._stored = stored
            self.was_adopted = True
            for name, held in self.held.items():
                held.restart(versions[name])

    def enter(self, plan: Plan) -> None:
        """Decide which members hold which blocks of the partitioned weights in a new view.

        If the job is starting or resuming, also initialize this worker's blocks or read them from the checkpoint.
        """
        if plan.me in plan.lagging and self._stored is not None:
            self._bridge.give_way(MISSED_STEP)
        self._workers = plan.view.workers
        self._index = plan.index
        self._placement.expect_servers(self._servers - plan.view.drained_servers)
        super().enter(plan)
        fits = self._fits(plan, self._ownership.sizes, self._ownership.wanted)
        self._bridge.tell(block_copies=self._copies, fits_stand_in=fits, fits_in_view=plan.view.number)
        self.asks_for_comparison = self._gives_up_copies(plan) and not self._bridge.news.is_preempted
        if self._ownership.held != self._ownership.assigned:
            return  # the view has ended, so this worker could not give up the other blocks
        why_too_large = partial(block_checks.why_too_large, plan, self._ownership.sizes, saves=self._saves)
        self.why_too_large = why_too_large(self._ownership.wanted)
        if plan.step > 0 and self._stored is None:
            return
        if why := self.why_too_large or why_too_large(self._ownership.holders):
            if plan.view.cause in (Cause.START, Cause.RESTART):
                raise ConfigurationError(why)
            self._bridge.give_way(why)  # a holder has died before the first step, and a restart waits for all
        self._load_assigned()

    def _load_assigned(self) -> None:
        in_memory = {held.first + block for held in self.held.values() for block in held.blocks}
        missing = sorted(self._ownership.held - in_memory)
        for done, index in enumerate(missing):
            held, block = self._units[index]
            self._bridge.tell(activity=f"loading block {done + 1} of {len(missing)}", in_trial=True)
            held.install(block, partial(self._load, held, block))
        self._stored = None
        self._bridge.clear_activity()

    def _load(self, held: HeldBlocks, block: int) -> None:
        if self._stored is None:
            held.state.initialize(block)
            return
        try:
            self._stored.load(held.name, block, held.state)
        except MalformedMessage as error:
            why = f"checkpoint {self._stored.checkpoint} cannot be used: {error}"
            if self._is_standalone:  # the file has changed since it was verified, or the script's rows are other ones
                advice = "resume again to use an older one, and give frozen tables their original initial rows"
                raise ConfigurationError(f"{why}; {advice}") from error
            decision = damage_decision(self._stored.checkpoint)
            self._bridge.add_decisions({decision: json.dumps(str(error))}, are_final=False)
            self._bridge.wake()
            self._bridge.await_decision(decision, RECORDING_S)
            if decision in self._bridge.decided:
                self._bridge.restart(why)
            self._bridge.give_way(why)  # its replacement may try the same checkpoint, so the attempts need a limit

    def begin_step(self, step: Step, group: PeerGroup | None) -> None:
        super().begin_step(step, group)
        for held in self.held.values():
            held.free_dropped()

    def _install(self, index: int, blob: Blob) -> None:
        held, block = self._units[index]

        def fill() -> None:
            for target, source in zip(held.state.tensors(block), blob.tensors, strict=True):
                target.copy_(source)

        held.install(block, fill)

    def _drop(self, index: int) -> None:
        held, block = self._units[index]
        held.drop(block)

    def _keep(self) -> None:
        """Drop the blocks of weights that have moved to other members, and rebuild two lookup tables.

        `blocks_of` lists the blocks of each member. `reported` lists the blocks whose gradient norm this member
        reports. With these tables, a step does not have to search for a block's holders.
        """
        super()._keep()
        self.blocks_of = {}
        self.reported = {name: [] for name in self.held}
        rows = missing_copies = 0
        for index, members in enumerate(self._ownership.holders):
            held, block = self._units[index]
            for member in members:
                self.blocks_of.setdefault(member, {}).setdefault(held.name, []).append(block)
            if self._index in members:
                rows += len(held.state.layout.span(block))
            if sorted(members)[zlib.crc32(b"%d" % index) % len(members)] == self._index:
                self.reported[held.name].append(block)
                missing_copies += max(0, self._copies - len(members))
        self._status = replace(
            self._status, blocks=len(self._ownership.assigned), rows=rows, missing_copies=missing_copies
        )
        self._bridge.tell(blocks=self._status)

    def report_status(self, bytes_sent: int = 0, bytes_received: int = 0) -> None:
        """Tell the leader how many blocks of partitioned weights this worker holds.

        The arguments give the worker's network traffic for those weights in its last step.
        """
        self._status = replace(self._status, bytes_sent=bytes_sent, bytes_received=bytes_received)
        self._bridge.tell(blocks=self._status)

    # ---------------------------------------------------------------- optimizer steps

    def exchange(self, group: PeerGroup | None, step: Step, mark: int) -> None:
        """Do nothing: updated partitioned weights are not broadcast, because workers request them when needed."""

    def values(self) -> tuple[Tensor, ...]:
        return ()

    def take(self, values: Sequence[Tensor]) -> None:
        """Ignore the updated `values` that a joiner receives after an optimizer step.

        A joiner holds no blocks of partitioned weights, so it has nothing to update.
        """

    # ---------------------------------------------------------------- checkpoints and comparisons

    def export(self, index: int) -> Blob:
        held, block = self._units[index]
        return block_blob(held.name, block, held.state.tensors(block))

    def _is_loaded(self, index: int) -> bool:
        held, block = self._units[index]
        return held.has(block)

    def digests(self, *, is_thorough: bool) -> list[int]:
        """Return a checksum for each block of partitioned weights, or `NOT_HERE` if this worker has not hashed it.

        Hashing all blocks takes too long for every comparison. So unless `is_thorough` is true, only one block is
        hashed, and the choice changes over time.
        """
        if is_thorough:
            return [*map(self._digest, range(len(self._units)))]
        chosen = zlib.crc32(str(self.versions).encode()) % len(self._units)
        return [self._digest(index) if index == chosen else NOT_HERE for index in range(len(self._units))]

    def final_digests(self, *, is_urgent: bool) -> tuple[int, ...]:
        """Return :meth:`digests` for all blocks, once training has ended. Only the first call hashes them.

        If `is_urgent` is true, the blocks that cannot be hashed within `URGENT_HASHING_S` are left out.
        """
        if self._final_digests is None or self._final_digests[0] != self.versions:
            until = time.monotonic() + (URGENT_HASHING_S if is_urgent else math.inf)
            indices = range(len(self._units))
            digests = tuple(self._digest(index) if time.monotonic() < until else NOT_HERE for index in indices)
            self._final_digests = self.versions, digests
        return self._final_digests[1]

    def _gives_up_copies(self, plan: Plan) -> bool:
        """Return whether the view will do without a copy of a block that could still be compared with another."""
        leaving = {*plan.indices_of(plan.view.leaving)}
        pairs = zip(self._ownership.holders, self._ownership.wanted, strict=True)
        return any(len(holders) > 1 and not {*holders} <= {*wanted} - leaving for holders, wanted in pairs)

    def _digest(self, index: int) -> int:
        held, block = self._units[index]
        if not held.has(block):
            return NOT_HERE
        return zlib.crc32(str(digests_of(held.state.tensors(block))).encode())

    def entries(self) -> list[str]:
        return [block_name(held.name, block) for held, block in self._units]

    def holdings(self) -> list[frozenset[WorkerId]]:
        """Return the workers that hold each block, in the view that the script is using."""
        return [frozenset(self._workers[member] for member in members) for members in self._ownership.holders]
