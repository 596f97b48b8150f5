"""Where a loop over a stream stands, and what its next batch is. It takes the place of a map-style data set's order."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from orch_core.protocol.sharding import stream_lanes
from orch_core.protocol.sharding.stream_lanes import PLENTY, Batching, Draw, Progress, Report

if TYPE_CHECKING:
    from orch_core.worker.step.driver import StepDriver


class StreamOrder:
    """A batch is named by its `start`: how many samples the loop has read before it. Two of them are known: the next
    one, and the open one, which the script may go through several times.

    The loop's progress is in the job's history, and so changes when a state arrives. `lanes_each`: for a shard;
    0: the stream has `fixed_lanes` lanes, whatever the number of shards.
    """

    span = PLENTY  # what the loop takes up of its epoch: a joining worker finds a later loop without reading this one
    checksum = 0

    def __init__(
        self, steps: "StepDriver", epoch: int, turn: int, batching: Batching, lanes_each: int, fixed_lanes: int = 1
    ) -> None:
        self._steps, self._loop = steps, (epoch, turn)
        self._batching, self._lanes_each, self._fixed_lanes = batching, lanes_each, fixed_lanes
        self.usual, self.drop_last = batching.size, batching.drop_last
        self._next: Draw | None = None
        self._open: Draw | None = None
        self._is_past = False  # the open one

    @property
    def batching(self) -> Batching:
        if (shards := self._steps.cursor.shards) != self._batching.shards:
            self._batching, self._next = replace(self._batching, shards=shards), None
        return self._batching

    @property
    def progress(self) -> Progress:
        """Lanes follow the shards until the first batch is done, so that `--shards` repeats a scaled job."""
        known, batching = self._steps.history.stream, self.batching
        if (
            known
            and (known.epoch, known.turn) == self._loop
            and (known.batches or len(known.spread) == batching.filled)
        ):
            return known
        return stream_lanes.beginning(*self._loop, batching.filled * self._lanes_each or self._fixed_lanes, batching)

    @property
    def next(self) -> Draw:
        progress = self.progress
        if self._next is None or self._next.before is not progress:
            self._next = stream_lanes.draw(progress, self._batching)
        return self._next

    def draw(self, start: int) -> Draw:
        return self._open if self._open is not None and self._open.start == start else self.next

    def batch(self, start: int) -> range:
        """Empty: there is none. Before a survey it is a guess."""
        return range(start, start if start >= self.span else start + self.draw(start).size)

    def number(self, start: int) -> int:
        return self.draw(start).before.batches

    def is_last(self, start: int) -> bool:
        return stream_lanes.is_last(self.draw(start), self.batching)

    def open(self) -> None:
        """The script gets the next batch. It stays as it is, also if the number of shards changes meanwhile."""
        self._open, self._is_past = self.next, False

    def go_past(self, reports: Sequence[Report] = ()) -> None:
        """The open batch is applied, or the script has skipped it. Only the first time counts."""
        assert self._open is not None
        if not self._is_past:
            self._is_past, self._steps.history.stream = True, stream_lanes.informed(self._open.after, reports)
