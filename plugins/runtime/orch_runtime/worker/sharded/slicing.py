"""The division of a shard's samples among the processes of one worker."""

from collections.abc import Sequence
from typing import NamedTuple


class Slice(NamedTuple):
    """The part of a shard's samples that one of a worker's processes computes.

    The field `of` is the number of parts, and `number` is the index of this part. The parts have nearly equal sizes.
    Larger parts come first, so part 0 is never empty.
    """

    number: int = 0
    of: int = 1

    def positions(self, samples: int) -> range:
        """Return the range of positions within a shard that this process computes. `samples` is the shard's size."""
        size, larger = divmod(samples, self.of)
        start = self.number * size + min(self.number, larger)
        return range(start, start + size + (self.number < larger))

    def read[T](self, samples: Sequence[T]) -> Sequence[T]:
        """Return those of a shard's `samples` that this process loads.

        Every process has to run every pass, because FSDP's collectives need all of them. So a process for which no
        sample is left gets the shard's first sample, as a *placeholder* whose weight is 0.
        """
        if self.of == 1:
            return samples
        span = self.positions(len(samples)) or range(1)
        return samples[span.start : span.stop]


UNSLICED = Slice()
