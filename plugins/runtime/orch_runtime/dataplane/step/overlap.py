"""The early exchange of finished gradient buckets, while a member's last backward pass of a step is still running.

A gradient may change until the pass ends: the script may call backward again, modify `.grad`, or set the shard's
weight. So orch guesses that a bucket is finished when it has received as many gradients as in the previous step, and
copies it. After the pass, checksums show whether the copy equals the final gradients. Copies are sent early only after
the guesses of an earlier step were right. A wrong guess turns this overlap off. If a wrong copy was already sent, the
view ends before the step completes, and the next view repeats the exchange.

The all-reduce overwrites the copy with its result, so a member with one shard needs no extra memory. The checksum must
therefore be computed before sending. On a CPU, the first few copies are an exception: they are not overwritten, so that
the idle links can start sending at once. Checksums are computed from the copy, because another thread may still be
writing the original.

The members need not agree on whether to send early, because an early message simply waits in its connection. A
background thread does the network I/O while the script computes. In a worker with several processes, each process
decides for itself, and sends the gradients that FSDP has just reduced within the worker.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
import xxhash
from torch import Tensor

from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.device.transport import Transport
from orch_runtime.dataplane.reduce.rounds import RoundContext
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.dataplane.step.mean_round import MeanRound
from orch_runtime.dataplane.step.open_step import OpenStep
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_runtime.dataplane.tensors.device_copies import HostCopy
from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially
from orch_runtime.dataplane.tensors.plain_mode import in_plain_mode
from orch_runtime.dataplane.tensors.scattered import Value, empty_on, pieces_of, whole
from orch_runtime.dataplane.tensors.side_stream import current_stream
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.local.priority import feed_links

SLOW_S = 0.002  # links are slow if a step's rounds wait longer than this,
SLOW_SHARE = 0.05  # and for this share of the step,
SLOW_STEPS = 3  # in this many steps in a row
BUSY_BYTES = 1 << 20  # the links count as idle until rounds of this size have started
INTACT_BYTES = 32 << 20  # the largest copy whose round gets separate memory for its result
ROW_WORDS = 1021  # 64-bit words in a row of a checksum; odd, so that the same change of all of them cannot cancel

_NO_MATCH = torch.empty(0, dtype=torch.int64, device="cpu")  # stands for checksums that are yet to be taken

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class LastPass:
    """The state of a member's last backward pass of a step, during which finished buckets are already exchanged."""

    step: OpenStep
    shard: Shard
    context: RoundContext
    transport: Transport
    gradient: Callable[[int], Tensor | None]  # of the parameter at a position, as it is now
    weight: Callable[[], Weight]  # as far as the script has set it
    end_view: Callable[[ViewBroken], None]  # for all processes of the worker; any thread may call it
    streams: set[Any] = field(default_factory=set)  # in which gradients have been written
    guessed_weight: Weight | None = None  # at the first guess
    counts: Counter[int] = field(default_factory=Counter)  # gradients so far, by bucket
    guesses: dict[int, Tensor] = field(default_factory=dict)  # checksums, by bucket
    differences: list[Tensor] = field(default_factory=list)  # on the device: whether each checked bucket has changed
    any_difference: HostCopy | None = None  # whether any has, on its way to the host
    started_bytes: int = 0  # of the buckets whose rounds have started
    driver: threading.Thread | None = None


class Overlap:
    """The logic that starts exchanging finished buckets while backward still runs. `mode` is ``--overlap``."""

    def __init__(self, layout: Layout, mode: str) -> None:
        self._is_off = mode == "off"
        self._gains = mode == "on" or layout.device.type != "cpu"
        self._slow_steps = 0  # in a row
        self._measured_at = time.perf_counter()
        self._pass: LastPass | None = None
        self.has_sent_too_early = False  # this member has sent a gradient that changed afterwards
        self.begun = 0  # the number of rounds started during backward passes
        self.began_at: float | None = None  # when the open step's first one started, by time.perf_counter()
        self._layout = layout
        self._bucket_of: dict[int, int] = {}  # by position
        self._usual: Counter[int] = Counter()
        self._has_guessed_right = False

    def follow(self, layout: Layout) -> None:
        """Prepare a new step in which gradient buckets may be sent while the backward pass is still running.

        `layout` assigns the parameters to buckets. Orch predicts from earlier steps when a bucket is complete, so a new
        layout resets those predictions.
        """
        self.began_at = None
        if layout is not self._layout or not self._bucket_of:
            self._layout = layout
            self._usual = Counter()
            self._has_guessed_right = False
            self._bucket_of = {position: bucket.index for bucket in layout.buckets for position in bucket.positions}

    @property
    def is_wanted(self) -> bool:
        return self._gains and not self._is_off and len(self._layout.buckets) > 1

    def measured(self, took_s: float, computed_s: float) -> None:
        """Record how long a gradient exchange between hosts took, and enable overlap if the network proves slow.

        `took_s` is the wall time, and `computed_s` is the CPU time.
        """
        before, self._measured_at = self._measured_at, time.perf_counter()
        is_slow = took_s - computed_s > max(SLOW_S, SLOW_SHARE * (self._measured_at - before))
        self._slow_steps = self._slow_steps + 1 if is_slow else 0
        self._gains = self._gains or self._slow_steps >= SLOW_STEPS

    def begin(self, last: LastPass) -> None:
        self._pass = last

    def give_up(self) -> None:
        """Stop sending gradients during backward, because some member has sent one that changed afterwards.

        Each such mistake costs a view change. All members stop, so that they do not repeat the mistake one by one.
        """
        self._is_off = True

    def arrived(self, position: int) -> None:
        """Record that the backward pass has produced a gradient for the parameter with index `position`.

        Once the parameter's bucket has received as many gradients as in the previous step, it is probably complete, and
        is copied for early sending. This runs in the thread that computes the gradients.
        """
        last = self._pass
        index = self._bucket_of.get(position)
        assert last is not None
        if index is None:
            return
        last.counts[index] += 1
        last.streams.add(stream := current_stream(self._layout.device))
        if last.counts[index] == self._usual[index]:
            for other in last.streams - {stream}:  # FSDP has a stream for its gradients
                stream.wait_stream(other)
            unused = [earlier for earlier in range(index) if not self._usual[earlier] and earlier not in last.guesses]
            for bucket in (*unused, index):
                self._guess(last, bucket)

    @in_plain_mode
    def _guess(self, last: LastPass, index: int) -> None:
        """Copy gradient bucket `index` during backward, when all of its gradients seem to have been computed.

        If the copies made in an earlier step have matched the final gradients, also start the all-reduce of this copy.
        """
        bucket = last.step.buckets[index]
        group = last.context.group
        if not isinstance(bucket, MeanRound) or group is None or group.aborted:
            return
        weight = last.guessed_weight = last.guessed_weight or last.weight()
        grads: list[Tensor | None] = [None] * len(self._layout.parameters)
        for position in bucket.layout.positions if weight.factor else ():
            gradient = last.gradient(position)
            grads[position] = None if gradient is None or gradient.is_sparse else gradient
        memory = empty_on(self._layout.device, last.transport.padded(bucket.layout.size), bucket.dtype)
        guess = whole(bucket.value_of(last.shard, self._layout, grads, weight.factor, memory[: bucket.layout.size]))
        is_urgent = self._has_guessed_right and last.started_bytes < BUSY_BYTES
        stays_intact = is_urgent and guess.is_cpu and guess.nbytes <= INTACT_BYTES
        last.guesses[index] = _NO_MATCH if stays_intact else checksums(guess)
        if not self._has_guessed_right:
            return
        if last.driver is None:
            last.step.begin(last.context, last.transport, {last.shard: weight})
            self.began_at = time.perf_counter()
            group.callbacks.listens = True
            last.driver = threading.Thread(target=self._drive, args=(last, group), name="orch-overlaps", daemon=True)
            last.driver.start()
        partials = bucket.partials.with_(last.shard, guess)
        spare = None if stays_intact else memory
        group.callbacks.post(bucket.prepare(last.context, last.transport, last.step.weights, partials, spare))
        self.begun += 1
        last.started_bytes += guess.nbytes
        if stays_intact:
            last.guesses[index] = checksums(guess)

    def check(self, index: int, value: Value, weight: Weight) -> None:
        """Verify that gradient bucket `index` has not changed since it was copied during backward.

        `value` has the bucket's final gradients, and `weight` is the shard's final weight in the mean. If either has
        changed, later steps no longer send gradients during backward. If this step has already sent some, the view also
        ends, so that the exchange is repeated.

        On a device, the comparison is only queued here, and :meth:`end` acts on its result.
        """
        last = self._pass
        if last is None or (guess := last.guesses.get(index)) is None:
            return
        if weight != last.guessed_weight:
            self._reject_guesses(last)
        elif not guess.is_cpu:
            last.differences.append((guess != checksums(value)).any())
        elif not torch.equal(guess, checksums(value)):
            self._reject_guesses(last)

    def end_checks(self) -> None:
        """Start to copy the result of the device's comparisons to the host, after :meth:`check` for every bucket."""
        if (last := self._pass) is not None and last.differences and last.any_difference is None:
            last.any_difference = HostCopy(torch.stack(last.differences).any())

    def _reject_guesses(self, last: LastPass) -> None:
        """Turn the overlap off, and fail the step's exchange if it has already sent a copy."""
        if not self._is_off:
            logger.info(
                "event=overlap-off step=%d why='a gradient has changed after it was taken'", last.step.global_step
            )
        self._is_off = True
        if last.driver is not None:
            self.has_sent_too_early = True
            last.step.failures.append(ViewBroken("a gradient has changed after it was sent"))

    def end(self) -> None:
        """Complete the checks of the buckets, and stop the background thread that exchanged gradients during backward.

        Call this after :meth:`check` has run for every bucket. The script's thread then takes over the network I/O. If
        the view has ended meanwhile, the error is raised during that I/O, not here.
        """
        self.end_checks()
        last, self._pass = self._pass, None
        if last is None:
            return
        # The thread still runs during this wait, because the device may be waiting for one of its collectives.
        if last.any_difference is not None and last.any_difference.read()[0]:
            self._reject_guesses(last)
        self._usual = last.counts
        self._has_guessed_right = self._has_guessed_right or bool(last.guesses)
        last.transport.filled = tuple(last.guesses)
        if last.driver is not None and (group := last.context.group) is not None:
            group.callbacks.post(lambda: setattr(group.callbacks, "listens", False))
            last.driver.join()
        last.guesses.clear()

    def _drive(self, last: LastPass, group: PeerGroup) -> None:
        """Run the network I/O in a background thread until the backward pass ends.

        Any error is stored, so that the script's thread can raise it later.
        """
        feed_links()
        compute_serially()
        try:
            group.run(to_come=lambda key: True, is_enough=lambda: not group.callbacks.listens)
        except Exception as error:  # noqa: BLE001 - it is raised again in the script's thread
            last.step.failures.append(error)
            last.transport.abort_collective()  # the script may wait for a device on which the collective hangs
            if last.transport.ordered is None:
                return
            # The script may also wait for another process of its worker, whose collective hangs until the view ends.
            # The next view forgets the error, so one that is not about the view must get a chance to recur.
            self._is_off = self._is_off or not isinstance(error, ViewBroken)
            last.end_view(error if isinstance(error, ViewBroken) else ViewBroken(str(error)))


def checksums(value: Value) -> Tensor:
    """Return checksums of the bytes of `value`, as a tensor on the same device.

    A CPU value is read only once, and is not copied.
    """
    pieces = pieces_of(value)
    if not pieces[0].is_cpu:
        return matrix_sums(whole(value))
    digest = xxhash.xxh3_128()
    for piece in pieces:
        digest.update(bytes_of(piece))
    return torch.frombuffer(bytearray(digest.digest()), dtype=torch.int64)


def matrix_sums(flat: Tensor) -> Tensor:
    """Return a tensor of checksums that reveals accidental changes to the tensor `flat`.

    The bytes of `flat` are viewed as an int64 matrix, which needs no temporary memory. The result consists of the
    column sums, the row sums, and the final bytes that do not fill a row.
    """
    raw = flat.view(torch.uint8)
    rows = len(raw) // (8 * ROW_WORDS)
    words = raw[: rows * 8 * ROW_WORDS].view(torch.int64).view(rows, ROW_WORDS)
    return torch.cat([words.sum(0), words.sum(1), raw[words.nbytes :].long()])
