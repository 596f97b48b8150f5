"""Where a job goes on in an epoch of which an earlier run has read a part, perhaps in other batches.

The checkpoint says how many samples were read, and has a checksum of the order in which they came. If the script still
reads the epoch in that order, it goes on with the next sample, whatever its batch size is now. Otherwise nobody can say
which samples are left, and the epoch begins anew.
"""

import zlib
from dataclasses import dataclass

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.dataplane.step.step_results import Decision
from orch_core.worker.data.sampling import ReadingOrder, Sampling, checksum


@dataclass(frozen=True, slots=True)
class PartlyRead:
    """An epoch that a run has left before its end, as a checkpoint says."""

    cursor: Cursor
    training: Training  # how it was read until then
    same_seed: bool = True  # that run had the seed of this one
    decision: Decision | None = None  # of its last barrier

    @property
    def turn(self) -> int:
        """In which of the epoch's loops over the same data."""
        return max(0, self.cursor.offset - (self.cursor.size == 0)) // self.training.samples

    @property
    def offset(self) -> int:
        """How many samples that loop had read."""
        return self.cursor.offset - self.turn * self.training.samples


def next_start(order: ReadingOrder, sampling: Sampling, left: PartlyRead) -> int | None:
    """Where in `order`, that of the loop, the next batch begins. None: the epoch begins anew."""
    cursor, training = left.cursor, left.training
    if not training.batches(training.samples - left.offset):
        return len(order.samples)  # it was read to its end, whatever the data set has become since then
    same = cursor.reads == order.checksum if cursor.size else cursor.reads in _older(order, sampling, left)
    return left.offset if same else None


def why_other_kind(left: PartlyRead, *, was_stream: bool) -> str:
    """For people, if the script has changed from a stream to a map-style data set, or back."""
    before = "a stream" if was_stream else "a map-style data set"
    return f"epoch {left.cursor.epoch} begins anew: a part of it was read before, but from {before}"


def why_anew(order: ReadingOrder, left: PartlyRead) -> str:
    """For people."""
    before, now = left.training.samples, len(order.samples)
    read = f"read {left.turn + 1} times" if left.turn else "read"
    why = f"the epoch now has {now} samples" if before != now else "they now come in another order"
    return (
        f"epoch {left.cursor.epoch} begins anew, although {left.offset} of its {before} samples were {read} before: "
        f"{why}; to go on where the job has stopped, resume it with the data set, shuffle, sampler and seed that it had"
    )


def _older(order: ReadingOrder, sampling: Sampling, left: PartlyRead) -> set[int]:
    """What :attr:`Cursor.reads` may be for this order in checkpoints whose cursors have no size. There it depended on
    the batches, too, but neither on the seed nor on which samples a Subset has."""
    size, samples = left.training.batch_size, order.samples
    if sampling.sampler is None:
        known = left.same_seed or not sampling.shuffle
        own = repr((sampling.length, size, sampling.shuffle, left.training.drop_last))
        return {zlib.crc32(own.encode())} if known else set()
    batched = samples[: left.training.samples]  # by torch's BatchSampler
    return {checksum(samples), checksum([*batched, *range(0, len(batched), size), len(batched)])}
