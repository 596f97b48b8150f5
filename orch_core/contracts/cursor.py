"""The position of a step in the training script, and the number of shards into which its batch is divided."""

import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

import msgspec
from msgspec.structs import replace

from orch_core.contracts.ids import GlobalStep, Step


class ExchangeKind(IntEnum):
    """The purpose of a protocol step, which is any exchange among all workers. Only `STEP` is a training step.

    The negative values are stored and sent in :attr:`Cursor.trip`, so they must not change.
    """

    STEP = 0
    EVALUATION = -1  # run.evaluate()
    UPDATE = -2  # the owners of parameters send the values that their optimizer has computed
    GATHERING = -3  # every member sends a string to all others, for run.sum() or run.gather()
    SURVEY = -4  # the members read ahead in the partitions of a streamed data set and share the results
    ALIGNMENT = -5  # members on different hardware copy the state of one of them


_KINDS: dict[int, ExchangeKind] = {kind.value: kind for kind in ExchangeKind}


class Cursor(msgspec.Struct, frozen=True):
    """A position in the script's training loops, such as the epoch and the batch. All workers have the same cursor.

    The position cannot be computed from the step number, because the script controls its own loops. The position within
    an epoch is counted in samples (`offset`), because a job may resume with another batch size.
    """

    shards: int  # the number of shards into which the batch is divided
    epoch: int = 0
    batch: int = 0  # the batch's index in the epoch, if all batches were as large as this one
    trip: int = 0  # the number of earlier steps on this batch; if negative, the value of an ExchangeKind
    samples: int = 0  # samples read by all earlier steps
    reads: int = 0  # a checksum of what the epoch reads: which samples, in which order
    evaluations: int = 0  # earlier protocol steps that were not training steps, of any ExchangeKind
    offset: int = 0  # samples of the epoch before this batch
    size: int = 0  # samples in the batch; 0 if unknown, see the runtime's `worker/resume/partial_epoch.py`

    def global_step(self, step: Step) -> GlobalStep:
        """Convert a protocol step number, which also counts exchanges such as evaluations, to a training step count."""
        return GlobalStep(step - self.evaluations)

    def step(self, global_step: int) -> Step:
        """Convert a training step count to a protocol step number, which also counts exchanges such as evaluations."""
        return Step(global_step + self.evaluations)

    @property
    def kind(self) -> ExchangeKind:
        """What the workers do together at this position, such as a training step or an evaluation."""
        return _KINDS.get(self.trip, ExchangeKind.STEP)

    @property
    def row(self) -> list[int]:
        """The cursor's fields as a list of integers, as they are stored in JSON."""
        position = [self.shards, self.epoch, self.batch, int(self.trip), self.samples, self.reads, self.evaluations]
        return [*position, self.offset, self.size]

    @property
    def checksum(self) -> int:
        """A checksum of the cursor, sent with gradients to detect workers that are at different positions."""
        return zlib.crc32(str(self.row).encode())

    @property
    def is_epoch_start(self) -> bool:
        """Whether the cursor points to the first step of an epoch."""
        return not (self.batch or self.offset or self.trip)

    def at_epoch_start(self, epoch: int) -> Cursor:
        """Return a copy of this cursor that points to the start of `epoch`."""
        return replace(self, epoch=epoch, batch=0, offset=0, trip=0)

    def at(self, epoch: int, batch: int, trip: int, reads: int, offset: int, size: int) -> Cursor:
        """Return a cursor at another position, with the same counts of shards, samples read and evaluations."""
        return Cursor(self.shards, epoch, batch, trip, self.samples, reads, self.evaluations, offset, size)

    def after_iteration(self) -> Cursor:
        """Return the cursor after one more training step on the same batch, with the batch's samples counted."""
        return replace(self, trip=self.trip + 1, samples=self.samples + self.size)

    @classmethod
    def of(cls, row: Iterable[int]) -> Cursor:
        """Build a cursor from a stored list of integers (:attr:`row`), which is shorter in older checkpoints.

        Raises TypeError or ValueError if the list is malformed.
        """
        return cls(*(int(number) for number in row))

    def __str__(self) -> str:
        if self.kind is ExchangeKind.EVALUATION:
            return f"an evaluation in epoch {self.epoch}"
        if self.kind is ExchangeKind.UPDATE:
            return f"an optimizer's step after batch {self.batch} of epoch {self.epoch}"
        if self.kind is ExchangeKind.GATHERING:
            return f"run.sum() or run.gather() in epoch {self.epoch}"
        if self.kind is ExchangeKind.SURVEY:
            return f"a read-ahead in the stream before batch {self.batch} of epoch {self.epoch}"
        if self.kind is ExchangeKind.ALIGNMENT:
            return f"a copy of the state after batch {self.batch} of epoch {self.epoch}"
        prefix = f"iteration {self.trip} over " if self.trip else ""
        return f"{prefix}batch {self.batch} of epoch {self.epoch}"


class Resharding(msgspec.Struct, frozen=True):
    """A request to divide each batch into another number of shards.

    The request with the highest number is the newest.
    """

    number: int = 0
    shards: int = 0


@dataclass(frozen=True, slots=True)
class Fallback:
    """A worker's report that the current step must be redone with another shard count, as after running out of memory.

    See the runtime's `protocol/leader/recutting.py`.
    """

    shards: int  # the count with which other workers should compute the step
    too_few: int = 0  # the count with which this worker has run out of memory; 0 if it has not
    is_adopted: bool = False  # the view has switched to `shards`, and this worker has updated its state to match


NO_RESHARDING = Resharding()
Reshardings = tuple[tuple[int, int], ...]  # (step, shards): from that step on, each batch has that many shards


def parse_reshardings(text: str) -> Reshardings:
    """Parse a value of ``--shards``, such as ``3,5@120``, into (step, shards) pairs. Raises ValueError."""
    found = []
    for index, part in enumerate(text.split(",")):
        shards, at, step = part.partition("@")
        if bool(at) != bool(index):
            raise ValueError(f"{part!r} should be {'SHARDS@STEP' if index else 'a number of shards'}")
        found.append((int(step) if at else 0, int(shards)))
    if min(shards for _, shards in found) < 1:
        raise ValueError("there is at least one shard")
    if sorted({step for step, _ in found}) != [step for step, _ in found]:
        raise ValueError("steps must grow")
    return tuple(found)


def planned_resharding(cuts: Reshardings, cursor: Cursor, step: Step, number: int) -> Resharding | None:
    """Return the change of the shard count that the schedule `cuts` requires after `step`, or None if there is none.

    `number` is the sequence number of the last such change. If it is 0, as in a job that has just resumed, changes
    that were scheduled for earlier steps apply too.
    """
    following = cursor.global_step(step) + (cursor.kind is ExchangeKind.STEP)
    shards = next((count for at, count in reversed(cuts) if at == following or (at < following and not number)), None)
    return None if shards is None else Resharding(number + 1, shards)


def with_resharding(cuts: Reshardings, step: int, shards: int) -> Reshardings:
    """Return a copy of the schedule `cuts` in which every batch from `step` on has `shards` shards."""
    earlier = tuple(cut for cut in cuts if cut[0] < step)
    return earlier if earlier and earlier[-1][1] == shards else (*earlier, (step, shards))


def format_shards(cuts: Reshardings) -> str:
    """Format a history of shard counts as ``--shards`` accepts it, such as ``3,5@120``."""
    return ",".join(f"{shards}@{step}" if step else str(shards) for step, shards in cuts)
