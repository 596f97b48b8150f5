"""Where a step stands in the training script, and how its batch is cut into shards."""

import zlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import IntEnum

from orch_core.contracts.ids import GlobalStep, Step


class ExchangeKind(IntEnum):
    """The purpose of a protocol step. Only `STEP` is a training step that the script counts.

    The negative values are stored and sent in :attr:`Cursor.trip`, so they must not change.
    """

    STEP = 0
    EVALUATION = -1  # run.evaluate()
    UPDATE = -2  # the owners of parameters send the values that their optimizer has computed
    GATHERING = -3  # every member sends a string to all others, for run.sum() or run.gather()
    SURVEY = -4  # the members read ahead in the lanes of a stream and share what they find


_KINDS: dict[int, ExchangeKind] = {kind.value: kind for kind in ExchangeKind}


@dataclass(frozen=True, slots=True)
class Cursor:
    """Equal on all members. Everything else that is known of a step's place follows from it, not from its number.

    The place in an epoch is `offset`, a number of samples, because a job may go on there with another batch size.
    `batch` is for people.
    """

    shards: int  # into which its batch is cut
    epoch: int = 0
    batch: int = 0  # of the epoch, if all were as large as this one
    trip: int = 0  # through the batch
    samples: int = 0  # read by all steps before it
    reads: int = 0  # a checksum of what the epoch reads: which samples, in which order
    evaluations: int = 0  # before it, and updates: the protocol counts them as steps, the script does not
    offset: int = 0  # samples of the epoch that come before its batch
    size: int = 0  # of its batch, in samples. 0: not known, see :mod:`orch_core.worker.resume.partial_epoch`

    def made(self, step: Step) -> GlobalStep:
        """How many steps the script has made before this one of the protocol, which stands here."""
        return GlobalStep(step - self.evaluations)

    def step(self, made: int) -> Step:
        """The inverse of :meth:`made`."""
        return Step(made + self.evaluations)

    @property
    def kind(self) -> ExchangeKind:
        """The kind of protocol step that takes place at this cursor."""
        return _KINDS.get(self.trip, ExchangeKind.STEP)

    @property
    def row(self) -> list[int]:
        """As JSON."""
        place = [self.shards, self.epoch, self.batch, int(self.trip), self.samples, self.reads, self.evaluations]
        return [*place, self.offset, self.size]

    @property
    def mark(self) -> int:
        """A checksum, which travels with a step's sums: they are of one place only."""
        return zlib.crc32(str(self.row).encode())

    @property
    def is_epoch_start(self) -> bool:
        """Whoever begins here has seen the epoch's data and all of its batches."""
        return not (self.batch or self.offset or self.trip)

    def entrance(self, epoch: int) -> "Cursor":
        """The beginning of that epoch, if it comes next."""
        return replace(self, epoch=epoch, batch=0, offset=0, trip=0)

    def at(self, epoch: int, batch: int, trip: int, reads: int, offset: int, size: int) -> "Cursor":
        """Another place, after the same steps. Each step asks, and `replace` would take three times as long."""
        return Cursor(self.shards, epoch, batch, trip, self.samples, reads, self.evaluations, offset, size)

    def after_iteration(self) -> "Cursor":
        """When its step is applied."""
        trip, samples = self.trip + 1, self.samples + self.size
        return Cursor(
            self.shards, self.epoch, self.batch, trip, samples, self.reads, self.evaluations, self.offset, self.size
        )

    @classmethod
    def of(cls, row: Iterable[int]) -> "Cursor":
        """The inverse of :attr:`row`. Rows of older checkpoints are shorter. Raises TypeError, ValueError."""
        return cls(*(int(number) for number in row))

    def __str__(self) -> str:
        if self.kind is ExchangeKind.EVALUATION:
            return f"an evaluation in epoch {self.epoch}"
        if self.kind is ExchangeKind.UPDATE:
            return f"an optimizer's step after batch {self.batch} of epoch {self.epoch}"
        if self.kind is ExchangeKind.GATHERING:
            return f"run.sum() or run.gather() in epoch {self.epoch}"
        if self.kind is ExchangeKind.SURVEY:
            return f"a look into the stream before batch {self.batch} of epoch {self.epoch}"
        trip = f"trip {self.trip} through " if self.trip else ""
        return f"{trip}batch {self.batch} of epoch {self.epoch}"


@dataclass(frozen=True, slots=True)
class Resharding:
    """An order to cut each batch into another number of shards. The one with the highest number is the newest."""

    number: int = 0
    shards: int = 0


NO_CUT = Resharding()
Reshardings = tuple[tuple[int, int], ...]  # (step, shards): from this step on each batch is cut into so many


def read_cuts(text: str) -> Reshardings:
    """The inverse of :func:`shown`. Raises ValueError."""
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


def shown(cuts: Reshardings) -> str:
    """As ``--shards`` takes it: ``3,5@120``."""
    return ",".join(f"{shards}@{step}" if step else str(shards) for step, shards in cuts)
