"""Agreement among a worker's processes on whether an exchange with other workers has succeeded for all of them.

Each process has its own links to other workers. So when a failure ends the view, one process may have received all of
its data while another has not. All of them must then treat the exchange as failed.

In particular, local rank 0 tells the other members that it has finished a step only once every process has the summed
gradients. A member that misses the end of a step is later sent the step's outcome, but not the gradients.
"""

import json
import operator
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import zip_longest

from msgspec.structs import replace

from orch_core import failpoints
from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import Step
from orch_runtime.dataplane.reduce.rounds import CursorMismatch
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.wire.peer_group import LinkLost
from orch_runtime.local.local_ranks import LocalRanks

Parts = tuple[BarrierPart, ...]


@dataclass(frozen=True, slots=True)
class _Broken:
    """A picklable description of a failed exchange between workers (`ViewBroken`), for sending to other local ranks."""

    why: str
    peer: int | None = None
    silent: bool = False
    is_mismatch: bool = False

    @classmethod
    def of(cls, error: ViewBroken) -> _Broken:
        if isinstance(error, CursorMismatch):
            return cls(str(error), error.member, is_mismatch=True)
        return cls(str(error), error.peer, error.silent) if isinstance(error, LinkLost) else cls(str(error))

    def error(self) -> ViewBroken:
        if self.peer is None:
            return ViewBroken(self.why)
        return CursorMismatch(self.peer) if self.is_mismatch else LinkLost(self.peer, self.why, silent=self.silent)


class LocalAgreement:
    """A wrapper that makes an exchange with other workers succeed on all of a worker's processes or on none.

    All of the processes must call the same methods in the same order.

    The callback `report` is called with the error when the exchange fails in this process. It must end the view for the
    whole worker. Otherwise processes whose own links still work could keep waiting for data.
    """

    def __init__(self, ranks: LocalRanks, report: Callable[[ViewBroken], None]) -> None:
        self._ranks = ranks
        self._report = report

    def together[T](self, place: str, exchange: Callable[[], T]) -> T:
        """Run an `exchange` with other workers, and return its result if it has succeeded on all local ranks.

        If it raises ViewBroken on any local rank, all of them raise ViewBroken.
        """
        if self._ranks.size == 1:
            return exchange()
        outcome = self._attempt(exchange)
        if broken := _cause(self._ranks.gather(place, outcome if isinstance(outcome, _Broken) else None)):
            raise broken.error()
        assert not isinstance(outcome, _Broken)
        return outcome

    def finish_step(
        self, step: Step, run_rounds: Callable[[], BarrierPart], run_barrier: Callable[[BarrierPart], Parts]
    ) -> Parts:
        """Exchange this process's gradients with the other workers, and return every member's report on the step.

        Each of the worker's processes calls `run_rounds`, which exchanges the gradients, and sends the outcome to local
        rank 0. Rank 0 then calls `run_barrier`, which collects the reports of all members, and sends one reply to each
        process.

        If any part of this fails, all of the worker's processes raise ViewBroken.
        """

        def decide(outcomes: Sequence[BarrierPart | _Broken]) -> Parts | _Broken:
            parts = [outcome for outcome in outcomes if isinstance(outcome, BarrierPart)]
            if (broken := _cause(outcomes)) is not None:
                return broken
            return self._attempt(lambda: run_barrier(merged(parts)))

        local_outcome = self._attempt(run_rounds)
        if self._ranks.rank:
            failpoints.reach("barrier-sent", step)  # the nearest point on a rank that takes no part in the barrier
        outcome = self._ranks.combined("the end of a step's rounds", local_outcome, decide)
        if isinstance(outcome, _Broken):
            raise outcome.error()
        return tuple(_for_rank(part, self._ranks.rank) for part in outcome)

    def _attempt[T](self, exchange: Callable[[], T]) -> T | _Broken:
        try:
            return exchange()
        except ViewBroken as error:
            self._report(error)
            return _Broken.of(error)


def merged(parts: Sequence[BarrierPart]) -> BarrierPart:
    """Merge the end-of-step reports of a worker's processes into one, which rank 0 sends to the other members."""
    first = parts[0]
    digests = None
    if first.digests is not None:
        columns = zip_longest(*(part.digests or () for part in parts))
        digests = tuple(zlib.crc32(str(column).encode()) for column in columns)
    return replace(
        first,
        presence=reduce(operator.or_, (part.presence for part in parts)),
        stop=any(part.stop for part in parts),
        interrupts=all(part.interrupts for part in parts if part.stop) and any(part.stop for part in parts),
        digests=digests,
        data_checksum=combined_checksum([part.data_checksum for part in parts]),
        leftovers=max(part.leftovers for part in parts),
        saves=min(part.saves for part in parts),
        measured={
            shard: {name: sum(part.measured[shard].get(name, 0.0) for part in parts) for name in values}
            for shard, values in first.measured.items()
        },
        inexact=next((part.inexact for part in parts if part.inexact), ""),
        sent_too_early=any(part.sent_too_early for part in parts),
        forms=json.dumps([part.forms for part in parts]) if any(part.forms for part in parts) else "",
    )


def _for_rank(part: BarrierPart, rank: int) -> BarrierPart:
    """Return a copy of a member's end-of-step report that is tailored to the process with the local `rank`.

    Processes with the same local rank on different workers form a communication group. The report's field `forms` says
    how far the creation of each group has come. The copy keeps only the entry for the group of `rank`.
    """
    return replace(part, forms=json.loads(part.forms)[rank]) if part.forms else part


def combined_checksum(checksums: Sequence[int]) -> int:
    """Combine the checksums of the samples that a worker's processes have read into one checksum.

    A checksum of 0 means "unknown". If any input is 0, so is the result.
    """
    return reduce(lambda total, crc: zlib.crc32(str((total, crc)).encode()) or 1, checksums) if all(checksums) else 0


def _cause(outcomes: Sequence[object]) -> _Broken | None:
    """Pick the likeliest root cause among the failures of a worker's processes, or return None if none has failed.

    `outcomes` has each process's result of an exchange with other workers. The most specific failure is chosen, such as
    one that names a peer, because the others may only be its consequences.
    """
    broken = [outcome for outcome in outcomes if isinstance(outcome, _Broken)]
    return max(
        broken, key=lambda failure: (failure.is_mismatch, failure.silent, failure.peer is not None), default=None
    )
