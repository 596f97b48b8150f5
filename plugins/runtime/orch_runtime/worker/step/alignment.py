"""The copying of one member's training state to all others, in a job with mixed hardware.

Different hardware gives different rounding errors, so the members' states drift apart. A copy that makes them equal
again is called an *alignment*. :mod:`orch_runtime.protocol.worker.lineage` has the rules. It has three phases:

1. The members exchange hashes of their states. Two states must be equal if they have the same origin and the same
   hardware has updated them. If such states differ, nothing is copied, and phase 3 reports the difference.
2. The tensors that differ are forwarded from member to member in portions, and are overwritten in place. So frozen
   weights are not sent, the device needs no extra memory, and the host holds only two portions at a time.
3. The members exchange hashes again, to verify that their states are now equal.

The members align whenever they would otherwise compare their states. They also align before every checkpoint, after
every loop over batches, and at the end of training. So all parts of a checkpoint come from the same state, and all
members end with the same weights. A joiner does not take part. It requests an alignment once it is a member.

A script may change weights between its last loop over batches and the final alignment. If it does so on some members
only, nothing is copied. The members then end with different states, as they would on equal hardware.
"""

import logging
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import partial

import msgspec
import torch
from torch import Tensor

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.ids import GlobalStep, Step
from orch_runtime.dataplane.reduce.rounds import CursorMismatch
from orch_runtime.dataplane.step.barrier import NOT_HERE, BarrierPart
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind, UnexpectedFrame
from orch_runtime.dataplane.wire.tree_exchange import AllGather
from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.lineage import Stamp, copy_routes, source_of
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.capture import Captured, reload
from orch_runtime.worker.state.digests import digests_of
from orch_runtime.worker.state.leftover_gradients import CLEARED, unwatched
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.state_comparison import StateComparison
from orch_runtime.worker.step.training_state import TrainingState

PORTION_BYTES = 64 << 20

logger = logging.getLogger(__name__)


class Place(IntEnum):
    """A point in the script at which one member's state may be copied to all others.

    The copy removes the rounding differences that mixed hardware causes. While it runs, this value is stored in the
    `reads` field of the worker's position in the data.
    """

    BEFORE_STEP = 0
    AFTER_BATCHES = 1
    END = 2


class LateChanges(msgspec.Struct, frozen=True, array_like=True):
    """The changes that a script has made to its trained parameters after its last loop over batches."""

    digests: tuple[int, ...]  # of each parameter, after the changes
    changed: tuple[int, ...]  # indices into `digests`


@dataclass(frozen=True, slots=True)
class _LoopEnd:
    """The trained parameters and their digests at the end of a loop over batches."""

    step: GlobalStep
    history: object  # a state that arrives replaces this object
    parameters: Sequence[Tensor]
    digests: tuple[int, ...]
    before_copy: tuple[int, ...]  # a script that restores its own weights of this step has changed nothing


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """Hashes of one process's training state.

    The members exchange these to find the tensors that differ between them, which one member then sends to the others.
    """

    member: int
    stamp: Stamp
    compared: tuple[int, ...]  # the digests that a barrier would compare
    tensors: tuple[int, ...]  # a digest for each tensor that may be copied, or NOT_HERE
    objects: tuple[int, ...]  # a digest for each non-tensor value that may be copied
    shapes: int  # a checksum of the tensors' dtypes and shapes
    late: LateChanges | None = None  # set in the last alignment, if this process ran the last loop over batches


@dataclass(eq=False, repr=False)
class Alignment:
    """The part of a worker that keeps the members' states equal on mixed hardware, by copying one state to all.

    If the worker has several processes, all of them must call these methods.
    """

    _check_every: int
    _prepared: Prepared
    _state: TrainingState
    _links: MemberLinks
    _checkpoints: CheckpointWriter
    _comparison: StateComparison

    def __post_init__(self) -> None:
        self._loop_end: _LoopEnd | None = None
        self._late: LateChanges | None = None

    def is_due(self, place: Place, cursor: Cursor) -> bool:
        """Return whether one member's state must be copied to all others at `place`, a point in the script.

        The copy removes the rounding differences that mixed hardware causes. `cursor` is the position in the data at
        which the script continues.

        All workers get the same answer, because it depends only on information that both members and joiners have.
        """
        state = self._state
        decision = self._state.reducer.decision
        if decision is None or not state.lineage.drifts:
            return False
        last = decision.parts[0].cursor
        aligned_at = last.reads if last is not None and last.kind is ExchangeKind.ALIGNMENT else None
        if place is Place.END:
            return aligned_at != Place.END
        if state.epoch.is_fast_forwarding:
            return False  # the state that this worker has received is from a later point in the script
        if place is Place.AFTER_BATCHES or (self._checkpoints.is_pending and state.is_joinable_at(cursor)):
            return True
        is_requested = any(part.compares or part.digests is not None for part in decision.parts)
        return aligned_at is None and (is_requested or state.global_step % self._check_every == 0)

    def note_loop_end(self) -> None:
        """Record hashes of the weights at the end of a loop over batches, so that later changes can be detected.

        If one member's state is copied to the others at this point, call this both before and after the copy. The call
        does not wait for any other process.
        """
        state = self._state
        earlier = self._take_loop_end()
        if state.lineage.drifts and not state.epoch.is_fast_forwarding:
            trained = (
                earlier.parameters
                if earlier
                else [parameter for parameter in self._prepared.parameters if parameter.requires_grad]
            )
            with suppress(RuntimeError):  # the loop was left by an error of the device, which ends this process
                digests = _local_digests(trained)
                before_copy = digests if earlier is None else earlier.before_copy
                self._loop_end = _LoopEnd(state.global_step, state.history, trained, digests, before_copy)

    def begin(self, place: Place) -> None:
        """Prepare to copy one member's state to all members.

        At the end of training, this finds the weights that the script has changed after its last loop over batches.
        That must be done only once, so it is not part of :meth:`copy`, which is repeated after an interruption.
        """
        end = None if place is Place.AFTER_BATCHES else self._take_loop_end()
        self._late = None
        if place is Place.END and end is not None:
            digests = _local_digests(end.parameters)
            rows = enumerate(zip(digests, end.digests, end.before_copy, strict=True))
            self._late = LateChanges(digests, tuple(index for index, (new, *old) in rows if new not in old))

    def _take_loop_end(self) -> _LoopEnd | None:
        """Remove and return the weight hashes that were recorded when the last loop over batches ended.

        Returns None if a later step or a received state has outdated them.
        """
        state = self._state
        end = self._loop_end
        self._loop_end = None
        return end if end is not None and end.step == state.global_step and end.history is state.history else None

    def copy(self, plan: Plan, step: Step) -> tuple[int, ...] | None:
        """Copy one member's state to all others, and return hashes with which the members verify the result.

        Raises ViewBroken.
        """
        if (group := self._links.group) is None:
            return None
        began = time.perf_counter()
        lineage = self._state.lineage
        together = self._links.agreement.together
        self._prepared.reshard()
        captured = self._state.comparable()
        tensors = [*(captured.tensors[index] for index in captured.shared_indices), *self._uncompared()]
        own_summary = self._summary(plan, captured, tensors)
        summaries = together(
            "comparing states", partial(_gather, group, step, self._state.cursor.checksum, own_summary)
        )
        parts = tuple(
            BarrierPart(summary.member, digests=summary.compared, stamp=summary.stamp) for summary in summaries
        )
        is_damaged = Decision(step, 0, parts, 0).difference is not None
        if (uneven := _uneven_change(summaries, plan)) and not plan.index:
            print(f"orch: {uneven}", file=sys.stderr, flush=True)
        if local_ranks.current().combined("looking for damage", is_damaged or bool(uneven), any):
            return own_summary.compared
        _check_shapes(summaries, plan)
        source = source_of([summary.stamp for summary in summaries])
        source_summary = next(summary for summary in summaries if summary.stamp.lineage == source)
        lineage.begin_copy(source, plan.me, step)
        size = together(
            "copying a state", partial(self._transfer, plan, step, captured, tensors, summaries, source_summary)
        )
        lineage.end_copy(source)
        logger.info("event=state-aligned step=%d bytes=%d ms=%.1f", step, size, 1000 * (time.perf_counter() - began))
        if (own_summary.tensors, own_summary.objects) == (source_summary.tensors, source_summary.objects):
            return self._comparable(own_summary.compared, captured)
        captured = self._state.comparable()
        return self._comparable(self._comparison.measure(plan, captured), captured)

    def _uncompared(self) -> list[Tensor | None]:
        """Return the additional tensors to send when one member's state is copied to the others.

        These are the state of the gradient synchronization, such as compression residuals, and any gradients that the
        script keeps across steps. The members' usual comparison of states ignores them, but later steps depend on them.
        """
        is_cleared = self._prepared.leftovers.habit == CLEARED
        kept = (_kept_values(parameter.grad, is_cleared=is_cleared) for parameter in self._prepared.parameters)
        return [*self._state.reducer.export_state().tensors, *kept]

    def _summary(self, plan: Plan, captured: Captured, tensors: Sequence[Tensor | None]) -> Summary:
        compared = self._comparison.measure(plan, captured)
        shared = len(captured.shared_indices)
        extra_digests = iter(digests_of([tensor for tensor in tensors[shared:] if tensor is not None]))
        digests = (
            *compared[:shared],
            *(NOT_HERE if tensor is None else next(extra_digests) for tensor in tensors[shared:]),
        )
        without_gradients = tensors[: len(tensors) - len(self._prepared.parameters)]
        shapes = zlib.crc32(
            str([(tensor.dtype, *tensor.shape) for tensor in without_gradients if tensor is not None]).encode()
        )
        objects = compared[shared : len(captured.entries())]
        stamp = self._state.lineage.stamp
        return Summary(plan.index, stamp, self._comparable(compared, captured), digests, objects, shapes, self._late)

    def _comparable(self, digests: tuple[int, ...], captured: Captured) -> tuple[int, ...]:
        """Return the state hashes `digests`, with the placeholder NOT_HERE for those that must not be compared.

        This concerns optimizer state that is divided among the members. It is left out when one member's state is
        copied to the others. So once this worker has received such a copy, those hashes need not match any more.
        """
        count = len(captured.entries()) if self._state.lineage.has_copied else len(digests)
        return (*digests[:count], *[NOT_HERE] * (len(digests) - count))

    @torch.no_grad()
    def _transfer(
        self,
        plan: Plan,
        step: Step,
        captured: Captured,
        tensors: Sequence[Tensor | None],
        summaries: Sequence[Summary],
        source: Summary,
    ) -> int:
        """Do this member's part in copying one member's tensors to all others, by sending, receiving or forwarding.

        `summaries` has the state hashes of every member, and `source` has those of the state to copy. Only tensors that
        differ between members are copied. Returns their total size in bytes.
        """
        columns = enumerate(zip(*(summary.tensors for summary in summaries), strict=True))
        differing = [index for index, column in columns if len({*column}) > 1 and NOT_HERE not in column]
        has_state = [
            summary.objects == source.objects
            and all(summary.tensors[index] == source.tensors[index] for index in differing)
            for summary in summaries
        ]
        routes = copy_routes(plan.view.hosts, has_state)
        group = self._links.to_others
        own_summary = summaries[plan.index]
        sender = routes.get(plan.index)
        receivers = [member for member, upstream in routes.items() if upstream == plan.index]
        portions = [*_portions([tensor for index in differing if (tensor := tensors[index]) is not None])]
        description = Blob([captured.header, captured.shared_indices, len(captured.tensors)])
        if sender is None:
            for blob in (description, *(Blob(None, portion) for portion in portions)) if receivers else ():
                group.exchange_blobs(Kind.STATE, step, dict.fromkeys(receivers, blob), ())
        else:
            description = _receive(group, step, sender, receivers, portions)
            self._reload(captured, description, own_summary, source)
        return sum(piece.nbytes for portion in portions for piece in portion)

    def _reload(self, captured: Captured, description: Blob, own: Summary, source: Summary) -> None:
        """Complete the copy of another member's state, after this worker's tensors have been overwritten in place.

        Overwriting is not enough for an object that also has non-tensor state, or that hands out only copies of its
        tensors. This method loads the new state into such objects.
        """
        (header, indices, count) = description.header
        shared = len(captured.shared_indices)
        tensors = [torch.empty(0)] * count  # objects that may differ have any number of tensors
        for source_index, local_index in zip(indices, captured.shared_indices, strict=True):
            tensors[source_index] = captured.tensors[local_index]
        before, after = ((*summary.tensors[:shared], *summary.objects) for summary in (own, source))
        changed = {name for name, old, new in zip(captured.entries(), before, after, strict=True) if old != new}
        reload(self._prepared, header, tensors, changed)


def _kept_values(gradient: Tensor | None, *, is_cleared: bool) -> Tensor | None:
    """Return a plain tensor that shares its memory with the values of `gradient`, or None if they are not needed.

    `is_cleared` means that the script never uses dense gradients from an earlier step. The result is then None for a
    dense gradient. It is also None if there is no gradient.
    """
    if gradient is None:
        return None
    plain = local_shards.local(unwatched(gradient)).detach()
    if plain.is_sparse:
        return plain._values()
    return None if is_cleared else plain


def _gather(group: PeerGroup, step: Step, mark: int, own: Summary) -> list[Summary]:
    """Send this member's state hashes `own` to all others, and return every member's hashes, in member order.

    `mark` is a checksum of this member's position in the data. Raises CursorMismatch if another member's differs.
    """

    def check(member: int, header: Header) -> None:
        if header.mark != mark:
            raise CursorMismatch(member)

    messages: list[bytearray] = []
    gather = AllGather(group, Header(Kind.ALIGNMENT, step, mark=mark), messages.extend, check)
    try:
        gather.start(msgspec.msgpack.encode(own))
        group.run()
    except UnexpectedFrame as error:
        raise CursorMismatch(error.peer) from error
    return sorted(
        (msgspec.msgpack.decode(message, type=Summary) for message in messages), key=lambda summary: summary.member
    )


def _local_digests(parameters: Sequence[Tensor]) -> tuple[int, ...]:
    return tuple(digests_of([local_shards.local(parameter).detach() for parameter in parameters]))


def _uneven_change(summaries: Sequence[Summary], plan: Plan) -> str:
    """Return a warning if only some members have changed weights after the last loop over batches, or else "".

    Copying one member's state to all others would either undo such a change or spread it. There is no warning if the
    new values equal those of a member that has changed nothing. That happens when one member saves its weights to a
    file and all members load that file.
    """
    late = {plan.view.workers[summary.member]: summary.late for summary in summaries if summary.late is not None}
    unchanged = {worker: changes.digests for worker, changes in late.items() if not changes.changed}
    known = {pair for digests in {*unchanged.values()} for pair in enumerate(digests)}
    for worker, late_changes in late.items() if unchanged else ():
        if any((index, late_changes.digests[index]) not in known for index in late_changes.changed):
            return (
                f"{worker} has changed weights after its last loop over batches, and {next(iter(unchanged))} has not: "
                f"make that change on all workers"
            )
    return ""


def _check_shapes(summaries: Sequence[Summary], plan: Plan) -> None:
    if other := next((summary for summary in summaries if summary.shapes != summaries[0].shapes), None):
        raise StatesDiffer(
            f"the states of {plan.view.workers[0]} and {plan.view.workers[other.member]} have tensors of different "
            f"shapes: on mixed hardware, base such decisions on batch.means or run.evaluate(), which are equal on all "
            f"workers"
        )


def _portions(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield views of `tensors` in groups of about PORTION_BYTES."""
    portion: list[Tensor] = []
    size = 0
    for tensor in tensors:
        is_large = tensor.dim() and tensor.nbytes > PORTION_BYTES
        for piece in tensor.split(max(1, len(tensor) * PORTION_BYTES // tensor.nbytes)) if is_large else (tensor,):
            if portion and size + piece.nbytes > PORTION_BYTES:
                yield portion
                portion = []
                size = 0
            portion.append(piece)
            size += piece.nbytes
    if portion:
        yield portion


def _receive(
    group: PeerGroup, step: Step, sender: int, receivers: Sequence[int], portions: Sequence[Sequence[Tensor]]
) -> Blob:
    """Overwrite the groups of tensors in `portions` with values received from the member `sender`.

    While one group arrives, the previous one is forwarded to the members `receivers`. Returns the sender's first
    message, which describes the structure of its state.
    """
    description = blob = group.exchange_blobs(Kind.STATE, step, {}, [sender])[sender]
    for portion in portions:
        blob = group.exchange_blobs(Kind.STATE, step, dict.fromkeys(receivers, blob), [sender])[sender]
        for piece, value in zip(portion, blob.tensors, strict=True):
            piece.copy_(value)
    group.exchange_blobs(Kind.STATE, step, dict.fromkeys(receivers, blob), ())
    return description
