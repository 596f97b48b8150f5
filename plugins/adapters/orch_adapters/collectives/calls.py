"""Tracking of the collective calls, such as reduce and gather, that a script makes while it computes its loss."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from types import FrameType

import torch
from torch import Tensor

from orch_adapters.collectives.rank_values import RankValues
from orch_runtime.api.training import AdapterSession, sample_checksum

TESTED_STEPS = (1, 10, 100, 1000, 10_000)  # a warm-up may keep a call's result out of the first losses
TESTED = "#tested "  # the prefix of the job decision that records that a call has been tested
GUARD = "torch.distributed.is_initialized"  # it stands for the collectives that it guards
BETWEEN_PASSES = -1  # in place of a micro-batch's number
DIFFERENT_VALUES = (
    "{call} has different values on the ranks or workers, and cannot deliver one to the others at that place: in a "
    "loop of your own or under Lightning, call it after the optimizer's step, and otherwise use `orch torchrun`"
)
UNCHECKED = (
    "{call} leaves each worker its own value, which orch could not compare with the main worker's: if these can "
    "differ, call it after the optimizer's step in a loop of your own or under Lightning, or use `orch torchrun`"
)

#: The call, its micro-batch and its number there; its value's checksum; and whether the main worker has made it.
type Broadcast = tuple[tuple[str, int, int], int, bool]

_current: Collectives | None = None


class OtherRanks(Enum):
    """The kind of made-up values that a simulated collective returns for the other ranks.

    The values can be absent, or equal to, smaller than or larger than this rank's value. Computing a batch with each
    kind shows whether the gradient depends on the collective.
    """

    ABSENT = auto()  # no values are simulated, as in real training passes
    EQUAL = auto()
    SMALLER = auto()
    LARGER = auto()


class Collectives:
    """A record of the collectives, such as all-reduce, that the script calls in its forward and backward passes.

    Attributes:
        reached: Descriptions of the collectives that passes have called since :meth:`take_due` last cleared this set.
        has_seen_any: Whether any pass has tried to involve other ranks, even by calling `dist.is_initialized`.
        rank_values: The values, such as the loss, that each rank has computed in this step's finished passes.
        broadcasts: The broadcasts since the last exchange that have left this worker its own value.
    """

    def __init__(self, session: AdapterSession) -> None:
        self._session = session
        self._other_ranks = OtherRanks.ABSENT
        self._is_computing = False
        self.reached: set[str] = set()
        self.has_seen_any = False
        self.rank_values = RankValues()
        self.broadcasts: list[Broadcast] = []
        self._micro_batch: int | None = 0
        self._visits: Counter[tuple[str, int]] = Counter()

    def activate(self) -> None:
        """Make this object the worker's tracker of collective calls, which `current_collectives` returns."""
        global _current
        _current = self

    @property
    def is_in_pass(self) -> bool:
        """Whether the script is computing a shard's loss or gradient, as opposed to running the rest of a step.

        During that time the script's tensors come from only one rank's samples, and not from the whole batch.
        """
        return (self._is_computing or self._session.is_before_exchange) and not self._session.is_forked

    @contextmanager
    def computing(self, micro_batch: int | None) -> Iterator[None]:
        """Handle the script's collective calls in the `with` block as calls made during a forward or backward pass.

        Normally a step's passes count as over once the workers have exchanged gradients. But orch sometimes runs
        further passes after that exchange, to check a result. For such a pass, `micro_batch` is None.
        """
        self._is_computing = True
        self._micro_batch = micro_batch
        self._visits.clear()
        try:
            yield
        finally:
            self._is_computing = False
            self._micro_batch = 0

    def note_broadcast(self, call: str, own: object) -> None:
        """Record that `call` leaves the script its `own` value, which is right only if all ranks have the same one."""
        micro_batch = self._micro_batch if self.is_in_pass else BETWEEN_PASSES
        if micro_batch is not None:
            self._visits[call, micro_batch] += 1
            place = call, micro_batch, self._visits[call, micro_batch]
            self.broadcasts.append((place, sample_checksum(own, 0), self._session.is_main))

    def check_broadcasts(self, of_shards: Iterable[Broadcast] = (), *, has_all_ranks: bool = False) -> None:
        """End the job if a broadcast that could not be delivered would have changed a value, and forget the broadcasts.

        This worker's values are compared with those `of_shards`, and cause a doubt if the main worker's are not among
        those. With `has_all_ranks`, the passes of all emulated ranks are among them, whoever has computed them.
        """
        first: dict[tuple[str, int, int], int] = {}
        of_main = set()
        for place, checksum, is_main in (*of_shards, *self.broadcasts):
            if first.setdefault(place, checksum) != checksum:
                self._session.refuse(DIFFERENT_VALUES.format(call=place[0]))
            if is_main or (has_all_ranks and place[1] != BETWEEN_PASSES):
                of_main.add(place)
        for place, _, _ in self.broadcasts:
            if place not in of_main:
                doubt_broadcast(self._session, place[0])
        self.forget_broadcasts()

    def forget_broadcasts(self) -> None:
        self.broadcasts.clear()
        self._visits.clear()

    @contextmanager
    def assuming(self, other_ranks: OtherRanks) -> Iterator[None]:
        """Simulate other ranks within the `with` block, to test whether their values would affect the script.

        Collectives such as gather then use made-up values for those ranks. `other_ranks` selects whether the made-up
        values are equal to, smaller than or larger than this rank's value.
        """
        self._other_ranks = other_ranks
        try:
            yield
        finally:
            self._other_ranks = OtherRanks.ABSENT

    def in_pass(self, call: str, own: Tensor, ranks: int) -> list[Tensor] | None:
        """Record that the script has called a collective during a forward or backward pass.

        Normally, return None. While orch tests whether the call affects the gradient, return one tensor per rank: this
        rank's tensor `own`, followed by made-up tensors for the others.
        """
        self.reached.add(call)
        return self.made_up_values(own, ranks) if self.has_made_up_ranks else None

    @property
    def has_made_up_ranks(self) -> bool:
        """Whether a test is running in which collectives get made-up values for the other ranks."""
        return self._other_ranks is not OtherRanks.ABSENT

    def made_up_values(self, own: Tensor, ranks: int) -> list[Tensor]:
        other = _simulated_value(own.detach(), self._other_ranks)
        return [own, *[other] * (ranks - 1)]

    def take_due(self, *, may_repeat: bool) -> set[str]:
        """Return the script's collective calls whose effect on the gradient must be tested in this step.

        If any recorded call has never been tested, all recorded calls are returned. If `may_repeat` is true, they are
        also returned at the step numbers in `TESTED_STEPS`. Otherwise the result is empty. The recorded calls are
        forgotten in every case.
        """
        reached = self.reached
        self.reached = set()
        is_new = not self.are_tested(reached)
        return reached if is_new or (may_repeat and self._session.step in TESTED_STEPS) else set()

    def are_tested(self, calls: Iterable[str]) -> bool:
        return all(self._session.decisions.get(TESTED + call) is not None for call in calls)

    def mark_tested(self, calls: Iterable[str]) -> None:
        """Record that orch has tested whether certain collective calls of the script affect the gradient.

        `calls` describes each call, as in "gather() in train.py:12". The record is shared by the whole job, so new
        workers need not repeat the test.
        """
        for call in calls:
            self._session.decisions.record(TESTED + call, True)


def current_collectives() -> Collectives | None:
    """Return the object that tracks the script's calls of collectives such as gather, or None before training."""
    return _current


def doubt_broadcast(session: AdapterSession, call: str) -> None:
    """Report that the broadcast `call` has left this worker a value that may not be the main worker's."""
    if not session.is_main:
        session.doubt(UNCHECKED.format(call=call))


def call_at(name: str, frame: FrameType) -> str:
    """Describe the call that `frame` is making for use in messages, as in "gather() in train.py:12"."""
    return f"{name}() in {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def reduced(values: list[Tensor], reduction: str) -> Tensor:
    """Reduce one tensor per rank elementwise. `reduction` is "max", "min", "mean" or "avg"; anything else sums."""
    stacked = torch.stack(values)
    if reduction in ("max", "min"):
        return stacked.amax(0) if reduction == "max" else stacked.amin(0)
    total = stacked.sum(0, dtype=stacked.dtype)
    return total / len(values) if reduction in ("mean", "avg") else total


def _simulated_value(value: Tensor, other_ranks: OtherRanks) -> Tensor:
    """Make up the tensor that a simulated other rank passes to a collective, given this rank's tensor `value`.

    `other_ranks` selects whether the result should be equal to, smaller than or larger than `value`.
    """
    if other_ranks is OtherRanks.EQUAL:
        return value
    if value.dtype is torch.bool:
        return ~value
    is_real = value.is_floating_point() or value.is_complex()
    if other_ranks is OtherRanks.SMALLER:
        return value - value.abs() / 2 if is_real else value // 2
    may_be_indices = not is_real and value.numel() > 1
    return value if may_be_indices else value + value.abs() + 1
