"""The training of partitioned weights, such as embedding tables, whose blocks are each held by a few members.

A training step has four phases::

    begin_pass, end_pass  each pass reads weights through `_StateHolders`, and its gradient is stored
    push                  the gradients go to the members that hold the blocks, which add them up
    commit                once all members have finished the step, the script gets to see the gradients' norms
    optimizer.step()      the members update their blocks, and then wait for each other again

:mod:`orch_runtime.protocol.worker.block_commit` explains why no failure can lose or repeat an update.
"""

import os
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from msgspec import structs
from torch import Tensor
from torch.optim import Optimizer

from orch_core import failpoints
from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import Shard, WorkerId
from orch_core.contracts.partitioned import Holders
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.tensors.plain_mode import in_plain_mode
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Kind
from orch_runtime.protocol.worker.block_commit import push_routes
from orch_runtime.protocol.worker.stepper_tasks import Reduce
from orch_runtime.worker.internals import clip_norm_patch
from orch_runtime.worker.servers.block_gradients import BlockGradients
from orch_runtime.worker.servers.block_owners import MISSED_STEP, BlockOwners
from orch_runtime.worker.servers.block_reader import BlockReader, VersionGone
from orch_runtime.worker.servers.block_server import BlockServer
from orch_runtime.worker.servers.held_blocks import HeldBlocks, Message
from orch_runtime.worker.servers.optimizer_state_watch import OptimizerStateWatch
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.view.control_bridge import ControlBridge

JOINS_AGAIN = (
    "orch: this new worker starts again, because its script reads {name} as of a step that is too long ago; training "
    "will pause briefly while the next one joins"
)
IN_OTHER_PROCESS = (
    "{name} was called in a process that the script has forked, such as a loader's, which cannot reach the rows: call "
    "the table in the loop's body, for example to choose among candidates that the loader has drawn"
)
OTHER_OPTIMIZER = (
    "{kind} was not given to run.prepare(), so its step cannot update {name}: prepare all optimizers before "
    'run.epochs(), and change a learning rate with `for group in optimizer.param_groups: group["lr"] = ...` instead of '
    "creating a new optimizer"
)

Answers = Sequence[tuple[Message, Message]] | None


@dataclass(frozen=True, slots=True)
class ScriptProgress:
    """Callbacks that tell how far the script has come, for example whether it is still catching up with the members.

    The answers decide which values the script gets when it reads partitioned weights.
    """

    reads_initial: Callable[[], bool]  # the initial values are correct here, or nobody uses the result
    repeats: Callable[[], bool]  # it repeats code that the members have run, in order to reach their position
    is_fast_forwarding: Callable[[], bool]  # a received state will overwrite whatever it changes


@dataclass(frozen=True, slots=True)
class _StateHolders(Holders[Tensor]):
    """The object through which a partitioned layer, such as a table, reads its weights and hands over its gradients."""

    gradients: BlockGradients
    read: Callable[[HeldBlocks, Message, Collection[int]], Answers]
    pid: int = field(default_factory=os.getpid)

    def ask(self, request: Message, blocks: Collection[int]) -> Answers:
        if os.getpid() != self.pid:  # a fork has neither the blocks' memory nor the connections to their holders
            raise LoopError(IN_OTHER_PROCESS.format(name=self.gradients.held.name))
        return self.read(self.gradients.held, request, blocks)

    def collect(self, gradient: Message, norm: float) -> Tensor:
        return self.gradients.collect(gradient, norm)


@dataclass(eq=False, repr=False)
class BlockTraining:
    """The part of worker `me` that trains weights which are partitioned over the members, such as embedding tables.

    `pass_barrier` is called after each update of those weights. It waits until all members have made that update.
    """

    me: WorkerId
    owners: BlockOwners
    prepared: Prepared
    bridge: ControlBridge
    progress: ScriptProgress
    pass_barrier: Callable[[], None]

    def __post_init__(self) -> None:
        self.server = BlockServer(self.owners.held, self.bridge)
        self._reader = BlockReader(self.me, self.bridge, self.server, self.owners.holders_of)
        positions = {id(parameter): position for position, parameter in enumerate(self.prepared.parameters)}
        self._gradients = [BlockGradients(held, positions[id(held.state.handle)]) for held in self.owners.held.values()]
        self._by_handle = {id(gradients.held.state.handle): gradients for gradients in self._gradients}
        self._optimized: set[int] = set()  # the ids of parameters that were found in an optimizer
        self._state_watches: dict[Optimizer, OptimizerStateWatch] = {}
        self._open_steps = 0  # an optimizer's subclass runs the hooks again when it calls super().step()

    def start(self) -> None:
        """Install the hooks that are needed to train partitioned weights, such as embedding tables.

        From now on, the layers read their weights through this object, ``optimizer.step()`` updates this worker's
        blocks, and other workers can read those blocks.
        """
        self.bridge.request_links.answer = self.server.answer
        for gradients in self._gradients:
            gradients.held.state.check_setup()
            gradients.held.state.holders = _StateHolders(gradients, self._read)
            clip_norm_patch.watch(gradients.handle)
        for optimizer in self.prepared.optimizers:
            optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step))
            optimizer.register_step_post_hook(torch.compiler.disable(self._after_step))
            held = [gradients.held.state for gradients in self._trained_by(optimizer)]
            if handles := [state.handle for state in held if len(state.layout.names) > 1]:
                self._state_watches[optimizer] = OptimizerStateWatch(optimizer, handles, self.prepared)
                self._state_watches[optimizer].start()

    def _trained_by(self, optimizer: Optimizer) -> list[BlockGradients]:
        ids = (id(parameter) for group in optimizer.param_groups for parameter in group["params"])
        return [self._by_handle[handle] for handle in ids if handle in self._by_handle]

    # ---------------------------------------------------------------- reading

    @in_plain_mode
    def _read(self, held: HeldBlocks, request: Message, blocks: Collection[int]) -> Answers:
        if self.progress.reads_initial() or not (held.version or self.owners.was_adopted):
            return None
        try:
            return self._reader.read(held, request, blocks)
        except VersionGone as error:
            if not self.progress.repeats():
                print(JOINS_AGAIN.format(name=held.name), file=sys.stderr, flush=True)
                self.bridge.give_way(str(error))
            return None

    def hashes(self, is_too_late: Callable[[], bool]) -> dict[str, str]:
        """Return a map from the name of each set of partitioned weights to the SHA-256 of those weights.

        Hashing stops as soon as `is_too_late()` returns True. Each unfinished hash is then "".
        """
        try:
            return {name: self._reader.sha256(held, is_too_late) for name, held in self.owners.held.items()}
        except VersionGone as error:
            self.bridge.give_way(str(error))

    # ---------------------------------------------------------------- a step

    def begin_pass(self) -> None:
        for gradients in self._gradients:
            gradients.begin_pass()

    @in_plain_mode
    def end_pass(self, shard: Shard, grads: Sequence[Tensor | None], factor: float) -> None:
        """Store the gradients that the pass over `shard` has produced for the partitioned weights.

        `grads` has the pass's gradient of every parameter. `factor` is the shard's weight in the mean over the batch.
        """
        for gradients in self._gradients:
            gradients.end_pass(shard, grads[gradients.position], factor)

    def push(self, task: Reduce, group: PeerGroup | None, part: BarrierPart) -> BarrierPart:
        """Send the gradients of partitioned weights to the members that hold those weights, and sum the ones received.

        `part` is the report that this member sends to the others at the end of the step. Return a copy of it that
        includes the squared norms of the sums. Raises ViewBroken if the exchange is interrupted.
        """
        me = task.index
        targets, sources = push_routes(task.assignment, self.owners.blocks_of, me)
        sends = {member: self._push_for(member, task.assignment[me]) for member in targets}
        pushes = [sends.pop(me)] if me in sends else []
        if group is not None:
            received = group.exchange_blobs(Kind.PUSH, task.step, sends, {*sources} - {me}).values()
            self.bridge.request_links.count(_size(sends.values()), _size(received))
            pushes += received
        by_sender = [push.split() for push in pushes]
        squares = tuple(
            gradients.stage([push[number] for push in by_sender], self.owners.reported[gradients.held.name])
            for number, gradients in enumerate(self._gradients)
        )
        failpoints.reach("blocks-pushed", task.step)
        return structs.replace(part, block_squares=squares)

    def _push_for(self, member: int, shards: Collection[Shard]) -> Blob:
        blocks = self.owners.blocks_of[member]
        return Blob.joined(
            [gradients.push(shards, blocks.get(gradients.held.name, ())) for gradients in self._gradients]
        )

    def prepare_commit(self, left: Sequence[Tensor | None]) -> None:
        """Check that this member has the gradients to update its partitioned weights, and end the process if not.

        Call this before a training step is applied. `left` has each parameter's `.grad` from before the step, which
        shows whether the script has cleared the old gradients.
        """
        for gradients in self._gradients:
            if not gradients.can_commit:
                self.bridge.give_way(MISSED_STEP)
            gradients.handle.note_left(left[gradients.position])

    def commit(self, results: Decision) -> None:
        """Make the gradient norms of the partitioned weights visible to the script when a step is applied.

        A placeholder parameter stands for each set of such weights in the optimizer. It gets a gradient with the same
        norm as their real gradient.
        """
        for number, gradients in enumerate(self._gradients):
            if results.presence >> gradients.position & 1:
                self._check_optimized(gradients.held)
                squares = [value for part in results.parts for value in part.block_squares[number]]
                gradients.commit(squares, results.correction)
        self.owners.report_status(*self.bridge.request_links.take_traffic())

    def _check_optimized(self, held: HeldBlocks) -> None:
        if id(held.state.handle) not in self._optimized:
            groups = (group for optimizer in self.prepared.optimizers for group in optimizer.param_groups)
            self._optimized |= {id(parameter) for group in groups for parameter in group["params"]}
        if id(held.state.handle) not in self._optimized:
            raise LoopError(
                f"{held.name} has a gradient, but would never be updated: give its layer's parameters() to an "
                "optimizer and that optimizer to run.prepare(), or freeze the layer with requires_grad_(False)"
            )

    def leave_step(self) -> None:
        """Discard a step's gradients of the partitioned weights, once the script has finished its loop body."""
        self._open_steps = 0
        for gradients in self._gradients:
            gradients.clear()

    # ---------------------------------------------------------------- optimizer.step()

    def check_prepared(self, optimizer: Optimizer) -> None:
        """Raise LoopError if `optimizer`, which is about to step, would miss partitioned weights for lack of hooks."""
        is_inside_prepared = self._open_steps > 0  # a prepared wrapper steps its inner optimizer
        if is_inside_prepared or any(optimizer is prepared for prepared in self.prepared.optimizers):
            return
        for gradients in self._trained_by(optimizer):
            if gradients.held.state.handle.grad is not None:
                raise LoopError(OTHER_OPTIMIZER.format(kind=type(optimizer).__name__, name=gradients.held.name))

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer in self._state_watches and not (self._open_steps or self.progress.is_fast_forwarding()):
            self._state_watches[optimizer].check()
        self._open_steps += 1
        self.owners.leave_out(optimizer, lambda parameter: id(parameter) in self._by_handle)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._open_steps = max(0, self._open_steps - 1)
        if self._open_steps:
            return
        self.owners.put_back()
        if optimizer in self._state_watches:
            self._state_watches[optimizer].accept()
        if self.progress.is_fast_forwarding():
            return
        updated = []
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                gradients = self._by_handle.get(id(parameter))
                if gradients is not None and gradients.update(optimizer, group):
                    failpoints.reach("blocks-updated", gradients.held.version)
                    updated.append(gradients.position)
        if updated:
            self.owners.touched = updated
            self.pass_barrier()


def _size(blobs: Collection[Blob]) -> int:
    return sum(tensor.nbytes for blob in blobs for tensor in blob.tensors)
