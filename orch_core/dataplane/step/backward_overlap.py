"""The overlap of communication with a member's last backward pass of a step: rounds start bucket by bucket.

A gradient is not known to be final before the pass has ended: the script may call backward again, change `.grad`, or
weigh the pass. So orch guesses, and checks the guess. A bucket is copied when it has received as many gradients as in
the previous step, and compared bit by bit when the pass has ended. Nothing is sent until a guess has been right once. A
wrong guess turns overlap off; if it was sent, the view ends before the barrier, and the next view reduces again.

Each member decides for itself, because a frame that arrives early waits on its connection. While the script computes, a
background thread drives the connections.
"""

import logging
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from torch import Tensor

from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import Shard
from orch_core.dataplane.device.transport_selection import Transport
from orch_core.dataplane.reduce.rounds import RoundContext
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.step.step_in_progress import OpenStep
from orch_core.dataplane.tensors.bucket_layout import Layout
from orch_core.dataplane.tensors.model_buffers import same_bits
from orch_core.dataplane.tensors.multi_tensor_flat_view import Value, whole
from orch_core.dataplane.tensors.side_stream import has_room
from orch_core.dataplane.tensors.torch_mode_isolation import in_plain_mode
from orch_core.dataplane.wire.peer_links_poll_loop import Group

SLOW_S = 0.02  # links are slow if a step's rounds wait longer than this,
SLOW_TIMES = 3  # and this many times their CPU time, in this many steps in a row

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class LastPass:
    """The state of overlap during a member's last pass of a step."""

    step: OpenStep
    shard: Shard
    context: RoundContext
    transport: Transport
    take: Callable[[MeanRound], Tensor]  # what the shard would contribute if the pass ended now
    counts: Counter[int] = field(default_factory=Counter)  # gradients so far, by bucket
    guesses: dict[int, Tensor] = field(default_factory=dict)
    driver: threading.Thread | None = None


class Overlap:
    """The policy and mechanism that start a step's rounds during its last backward pass. `mode` is ``--overlap``."""

    def __init__(self, layout: Layout, mode: str) -> None:
        self._bucket_of = {slot.position: bucket.index for bucket in layout.buckets for slot in bucket.slots}
        self._is_off = mode == "off" or len(layout.buckets) < 2
        self._gains = mode == "on" or layout.device.type != "cpu"
        self._slow_steps = 0  # in a row
        self._usual: Counter[int] = Counter()
        self._was_right = False
        self._pass: LastPass | None = None
        self._layout, self._mode = layout, mode
        self.has_misled = False  # this member has sent a gradient that changed afterwards
        self.begun = 0  # the number of rounds started during backward passes

    @property
    def is_wanted(self) -> bool:
        return self._gains and not self._is_off

    def measured(self, took_s: float, computed_s: float) -> None:
        """Record the wall and CPU time of a step's rounds between hosts, and enable overlap if the links prove slow."""
        is_slow = took_s - computed_s > max(SLOW_S, SLOW_TIMES * computed_s)
        self._slow_steps = self._slow_steps + 1 if is_slow else 0
        self._gains = self._gains or self._slow_steps >= SLOW_TIMES

    def begin(self, last: LastPass) -> None:
        self._pass = last

    def give_up(self) -> None:
        """Turn overlap off, because a member's wrong guess has cost a view, and each other member's would cost one
        more.
        """
        self._is_off = True

    def arrived(self, position: int) -> None:
        """Count a gradient of the parameter at `position`, and copy its bucket if that looks complete.

        This runs in the thread that computes the gradients.
        """
        last, index = self._pass, self._bucket_of[position]
        assert last is not None
        last.counts[index] += 1
        if last.counts[index] == self._usual[index]:
            before = [one for one in range(index) if not self._usual[one] and one not in last.guesses]  # frozen ones
            for one in (*before, index):
                self._guess(last, one)

    @in_plain_mode
    def _guess(self, last: LastPass, index: int) -> None:
        """Copy bucket `index` as it is now, and start its round if an earlier guess was right."""
        bucket, group = last.step.buckets[index], last.context.group
        if not isinstance(bucket, MeanRound) or group is None or group.aborted:
            return
        last.guesses[index] = guess = last.take(bucket)
        if not self._was_right:
            return
        if last.driver is None:
            last.step.begin(last.context, last.transport)
            group.callbacks.listens = True
            last.driver = threading.Thread(target=_drive, args=(last, group), name="orch-overlaps", daemon=True)
            last.driver.start()
        group.callbacks.post(bucket.prepare(last.context, last.transport, bucket.partials.with_(last.shard, guess)))
        self.begun += 1

    def checked(self, index: int, value: Value) -> Value:
        """Compare a bucket's final `value` with its guess, and return a value with the same bits as `value`.

        A mismatch turns overlap off, and ends the view if any guess has been sent.
        """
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
        """Finish the pass after all buckets are checked, and stop the background thread.

        The script's thread drives the connections again, and finds out there if the view has ended.
        """
        last, self._pass = self._pass, None
        if last is None:
            return
        self._is_off = self._is_off or (not self._was_right and self._mode == "auto" and _lacks_room(self._layout))
        self._usual, self._was_right = last.counts, self._was_right or bool(last.guesses)
        if last.driver is not None and (group := last.context.group) is not None:
            group.callbacks.post(lambda: setattr(group.callbacks, "listens", False))
            last.driver.join()
        last.guesses.clear()


def _lacks_room(layout: Layout) -> bool:
    """Return whether an accelerator lacks memory for the guesses and sums while the pass holds its activations."""
    size = sum(bucket.size * bucket.dtype.itemsize for bucket in layout.buckets)
    return layout.device.type != "cpu" and not has_room(layout.device, size)


def _drive(last: LastPass, group: Group) -> None:
    """Drive the group's connections in the background thread until the pass ends, and record any error."""
    try:
        group.run(to_come=lambda key: True, is_enough=lambda: not group.callbacks.listens)
    except Exception as error:  # noqa: BLE001 - it is raised again in the script's thread
        last.step.failures.append(error)
        last.transport.let_go()  # the script may wait for a device on which the collective hangs
