"""Rounds that begin inside a member's last backward pass of a step, bucket by bucket.

Nobody can know that a gradient is final before the pass has ended: the script may call backward again, change `.grad`,
or weigh the pass. So it is a guess, which is checked. A bucket is taken when it has got as many gradients as in the
step before, and compared bit by bit when the pass has ended. Nothing is sent before a guess was right once. After a
wrong one there are no more; if it was sent, the view ends before the barrier, and the next one makes the sums again.

Each member decides for itself: a frame that comes early waits on its link. While the script computes, a thread drives
the links.
"""

import logging
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from torch import Tensor

from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import Shard
from orch_core.dataplane.device.transport import Transport
from orch_core.dataplane.reduce.rounds import RoundContext
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.step.open_step import OpenStep
from orch_core.dataplane.tensors.layout import Layout
from orch_core.dataplane.tensors.model_buffers import same_bits
from orch_core.dataplane.tensors.scattered import Value, whole
from orch_core.dataplane.tensors.side_stream import has_room
from orch_core.dataplane.tensors.torch_modes import in_plain_mode
from orch_core.dataplane.wire.group import Group

SLOW_S = 0.02  # of waiting in a step's rounds, and
SLOW_TIMES = 3  # so many times what they took of the processor: the links are slow

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class LastPass:
    step: OpenStep
    shard: Shard
    carriers: RoundContext
    transport: Transport
    take: Callable[[MeanRound], Tensor]  # what the shard would contribute if the pass ended now
    counts: Counter[int] = field(default_factory=Counter)  # gradients so far, by bucket
    guesses: dict[int, Tensor] = field(default_factory=dict)
    driver: threading.Thread | None = None


class Overlap:
    """One per engine. `wish`: `--overlap`."""

    def __init__(self, layout: Layout, wish: str) -> None:
        self._bucket_of = {slot.position: bucket.index for bucket in layout.buckets for slot in bucket.slots}
        self._is_off = wish == "off" or len(layout.buckets) < 2
        self._gains = wish == "on" or layout.device.type != "cpu"
        self._slow_steps = 0  # in a row
        self._usual: Counter[int] = Counter()
        self._was_right = False
        self._pass: LastPass | None = None
        self._layout, self._wish = layout, wish
        self.has_misled = False  # others, by what it has sent
        self.begun = 0  # rounds, inside backward passes

    @property
    def is_wanted(self) -> bool:
        return self._gains and not self._is_off

    def measured(self, took_s: float, computed_s: float) -> None:
        """The rounds of a step, between several hosts."""
        is_slow = took_s - computed_s > max(SLOW_S, SLOW_TIMES * computed_s)
        self._slow_steps = self._slow_steps + 1 if is_slow else 0
        self._gains = self._gains or self._slow_steps >= SLOW_TIMES

    def begin(self, last: LastPass) -> None:
        self._pass = last

    def give_up(self) -> None:
        """A member's guess has cost a view. Each of the others would cost one more."""
        self._is_off = True

    def arrived(self, position: int) -> None:
        """That parameter has got a gradient. In the thread that computes them."""
        last, index = self._pass, self._bucket_of[position]
        assert last is not None
        last.counts[index] += 1
        if last.counts[index] == self._usual[index]:
            before = [one for one in range(index) if not self._usual[one] and one not in last.guesses]  # frozen ones
            for one in (*before, index):
                self._guess(last, one)

    @in_plain_mode
    def _guess(self, last: LastPass, index: int) -> None:
        bucket, group = last.step.buckets[index], last.carriers.group
        if not isinstance(bucket, MeanRound) or group is None or group.aborted:
            return
        last.guesses[index] = guess = last.take(bucket)
        if not self._was_right:
            return
        if last.driver is None:
            last.step.begin(last.carriers, last.transport)
            group.callbacks.listens = True
            last.driver = threading.Thread(target=_drive, args=(last, group), name="orch-overlaps", daemon=True)
            last.driver.start()
        group.callbacks.post(bucket.prepare(last.carriers, last.transport, bucket.partials.with_(last.shard, guess)))
        self.begun += 1

    def checked(self, index: int, value: Value) -> Value:
        """The pass has ended, and this is what it contributes to a bucket. Returns the same bits."""
        last = self._pass
        if last is None or (guess := last.guesses.get(index)) is None:
            return value
        if same_bits(guess, whole(value)):
            return guess if isinstance(value, Tensor) else value  # one of the two need not be kept
        if not self._is_off:
            logger.info("event=overlap-off step=%d why='a gradient has changed after it was taken'", last.step.made)
        self._is_off = True
        if last.driver is not None:
            self.has_misled = True
            last.step.failures.append(ViewBroken("a gradient has changed after it was sent"))
        return value

    def end(self) -> None:
        """All buckets are checked. The links are the script's again: it learns there if the view has ended."""
        last, self._pass = self._pass, None
        if last is None:
            return
        self._is_off = self._is_off or (not self._was_right and self._wish == "auto" and _lacks_room(self._layout))
        self._usual, self._was_right = last.counts, self._was_right or bool(last.guesses)
        if last.driver is not None and (group := last.carriers.group) is not None:
            group.callbacks.post(lambda: setattr(group.callbacks, "listens", False))
            last.driver.join()
        last.guesses.clear()


def _lacks_room(layout: Layout) -> bool:
    """Guesses and their sums are made while the pass still holds its activations."""
    size = sum(bucket.size * bucket.dtype.itemsize for bucket in layout.buckets)
    return layout.device.type != "cpu" and not has_room(layout.device, size)


def _drive(last: LastPass, group: Group) -> None:
    try:
        group.run(to_come=lambda key: True, is_enough=lambda: not group.callbacks.listens)
    except Exception as error:  # noqa: BLE001 - it is raised again in the script's thread
        last.step.failures.append(error)
        last.transport.let_go()  # the script may wait for a device on which the collective hangs
