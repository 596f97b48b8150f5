"""The script's thread in a job with partitioned weights, which drives the real rule of `block_commit`.

It makes its calls in the order of `BlockOwners` and `BlockTraining`, and places blocks with the parameter server's real
`TablePlacement`. Memory limits are not simulated.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from orch_core.contracts.ids import Shard, Step, ViewNumber, is_server
from orch_core.contracts.sync import Keeper
from orch_runtime.protocol.sharding.optimizer_holders import STEP_BYTES
from orch_runtime.protocol.worker import stepper_tasks
from orch_runtime.protocol.worker.block_commit import BlockStep, BlockVersions, push_routes
from orch_runtime.protocol.worker.view_plan import Plan
from orch_sync_paramserver.placement import TablePlacement
from tests.simulator.bits import Contribution, Results, Snapshot
from tests.simulator.block_reads import BlockReads, Rows
from tests.simulator.checks import hold
from tests.simulator.course import STEP
from tests.simulator.script import Group, Incarnation, Script
from tests.simulator.weights import SIZES

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

BLOCKS = range(len(SIZES))
POLL_S = 0.1

Gradient = dict[int, tuple[Contribution, ...]]  # by block: the terms, in the order in which they were added


class BlockScript(Script):
    """A script whose model has one table, with a block for each entry of `SIZES`."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self.versions = BlockVersions[Rows](self.swarm.undo_records)
        self.reads = BlockReads(self)
        self.has_ended = False  # it reads no more blocks
        self.delay_s = 0.0  # set by a scenario: how much longer its next code after a backward pass takes
        self.fits_stand_in = False  # this and `fits_in_view`: see `WorkerStatus`
        self.fits_in_view: ViewNumber | None = None
        self._step = BlockStep[Gradient]()
        self._stored: Rows | None = None  # the checkpoint that has the blocks which it claims but has not loaded

    @property
    def blocks_of(self) -> dict[int, list[int]]:
        """The blocks of each holder, by its index in the view that the script has entered."""
        blocks_of: dict[int, list[int]] = {}
        for block, members in enumerate(self.ownership.holders):
            for member in members:
                blocks_of.setdefault(member, []).append(block)
        return blocks_of

    # the script

    def _forward(self) -> Incarnation:
        yield from self.reads.pull()

    def _read_outside_passes(self) -> Incarnation:
        if self.swarm.reads_outside:
            yield from self.reads.pull()

    def _pass(self, shard: Shard, *, rehearsal: bool) -> Incarnation:
        yield from super()._pass(shard, rehearsal=rehearsal)
        if not rehearsal and self._trip == STEP:
            self._step.keep(shard, dict.fromkeys(BLOCKS, (self._contributions[shard],)))

    def _outer_body(self) -> Incarnation:
        yield self.delay_s
        self.delay_s = 0.0
        yield from super()._outer_body()
        yield from self._read_outside_passes()
        self._step = BlockStep()

    def _step_optimizer(self) -> Incarnation:
        yield from self._read_outside_passes()
        assert self.kept is not None
        assert self.kept.digest is not None
        self.weights.step(BLOCKS, self.kept.digest)
        rows = self.weights.kept
        self.versions.advance(dict(rows), 1)
        for block in rows:
            terms = (self._step.staged or {}).get(block, ())
            rows[block] = self.bits.next(rows[block], self.bits.sum_in_order(terms))
        hold(rows.keys() == self.ownership.held, f"{self.worker.name} claims other blocks than it has: {[*rows]}")
        self._check_rows()

    def _serve(self) -> Incarnation:
        yield from self.reads.pull()  # for the hash of the weights
        yield from super()._serve()

    def _rest(self) -> Incarnation:
        yield from super()._rest()
        yield from self._read_outside_passes()
        self.has_ended = True
        members = [self.worker.simulation.workers[worker] for worker in self.reads.members]
        while self.versions.blocks and any(member.alive and not member.block_script.has_ended for member in members):
            yield POLL_S

    # a step

    def _push(self, task: stepper_tasks.Reduce) -> Incarnation:
        blocks_of = self.blocks_of
        targets, sources = push_routes(task.assignment, blocks_of, task.index)
        kept = self._step.to_push(task.assignment[task.index])
        sends = {member: {shard: _select(kept[shard], blocks_of[member]) for shard in kept} for member in targets}
        pushed = sends.pop(task.index, {})
        others = [member for member in sources if member != task.index]
        for push in (yield from self._swap("push", task.step, sends, others, point="pushed")).values():
            pushed |= push
        self._step.stage(self.versions.blocks, pushed, _add)
        self.worker.point("staged")

    def _apply(self, results: Results, carried: Collection[Shard]) -> Incarnation:
        self._check_commit()
        yield from super()._apply(results, carried)

    def _check_commit(self) -> None:
        if self._trip == STEP and not self._step.can_commit(self.versions.blocks):
            self.worker.point("missed a step")
            self.worker.give_way("it holds blocks, but has missed the gradients of a step")

    def _exchange_values(self, group: Group, step: Step) -> Incarnation:
        """Send nothing after an update, because workers pull the new values."""
        self.checks.shared(group.plan, step, self.ownership.holders)
        yield from ()

    # states and views

    def _do(self, task: stepper_tasks.Task) -> Incarnation:
        if isinstance(task, stepper_tasks.ApplyCatchUpStep):
            self._check_commit()
        yield from super()._do(task)
        if isinstance(task, stepper_tasks.EnterView):
            yield from self._load_assigned(task.plan)
        elif isinstance(task, stepper_tasks.Restore) and self._stored is not None:
            yield from self._await_blocks()
            yield from self._read_outside_passes()

    def _read(self, snapshot: Snapshot, *, whole: bool = False) -> None:
        initial_rows = self.weights.kept
        super()._read(snapshot._replace(kept=()), whole=whole)
        if self.steps.loop.next_step == 0:
            self.weights.kept = initial_rows
            return
        self._stored = dict(snapshot.kept) if whole else None
        self.versions = BlockVersions(self.swarm.undo_records)
        self.versions.version = self.course.number(self.steps.loop.next_step)

    def _await_blocks(self) -> Incarnation:
        stage = self.steps.loop.serve()
        while self._stored is not None:
            yield from self.attempt((yield from self._next()))
        self.steps.loop.stop_serving(stage)

    def _enter(self, task: stepper_tasks.EnterView) -> None:
        if task.plan.me in task.plan.lagging and self._stored is not None:
            self.worker.give_way("it has read a checkpoint, but has missed the step after it")
        super()._enter(task)
        self.fits_stand_in = self.swarm.fits_stand_in and f"s{self.swarm.servers}" not in task.plan.view.slots
        self.fits_in_view = task.plan.view.number

    def _choose(self, plan: Plan, held: Sequence[Collection[int]]) -> Sequence[Collection[int]]:
        view = plan.view
        keepers = [
            Keeper(host, is_server(w), w in view.leaving, plan.has_stepped)
            for w, host in zip(view.workers, view.hosts, strict=True)
        ]
        placement = TablePlacement(self.swarm.owners, STEP_BYTES, self.swarm.servers)
        placement.expect_servers(self.swarm.servers - view.drained_servers)
        return placement.place([size * self.swarm.block_scale for size in SIZES], keepers, held)

    def _load_assigned(self, plan: Plan) -> Incarnation:
        source = dict(enumerate(self.weights.values)) if plan.step == 0 else self._stored
        if source is None or self.ownership.held != self.ownership.assigned:
            return
        for block in sorted(self.ownership.held - self.versions.blocks):
            yield self.swarm.time(self.swarm.load_s)
            self._install({block: source[block]})
            self.worker.point("block loaded")
        self._stored = None

    def _install(self, kept: Rows) -> None:
        super()._install(kept)
        for block in kept:
            self.versions.add(block)
        self._check_rows()

    def _keep(self) -> None:
        for block in self.ownership.keep(self.steps):
            self.versions.discard(block)
            self.weights.kept.pop(block, None)
            if self.steps.loop.next_step > 0:
                self.checks.drops_block(self.worker, block)

    def _check_rows(self) -> None:
        wrong = [block for block, value in self.weights.kept.items() if value != self.weights.values[block]]
        hold(not wrong, f"{self.worker.name} holds wrong values of blocks {wrong} in version {self.versions.version}")


def _select(gradient: Gradient, blocks: Collection[int]) -> Gradient:
    return {block: gradient[block] for block in blocks}


def _add(gradients: Sequence[Gradient]) -> Gradient:
    return {block: tuple(term for gradient in gradients for term in gradient.get(block, ())) for block in BLOCKS}
