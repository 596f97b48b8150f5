"""A warning, with advice, for jobs in which exchanging gradients between hosts takes longer than computing them.

To a single member, waiting for a slower member looks the same as a slow network. Only the slowest member measures the
network alone. So every member times a few steps, and shares each result at the end of the following step. The warning
appears only if all members have found the exchange slow in several steps in a row.
"""

import time
from collections.abc import Iterator, Sequence

import torch

from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.gradient_reducer import GradientReducer
from orch_runtime.dataplane.tensors.side_stream import current_stream
from orch_runtime.protocol.exchange_limits import Exchange

MEASURED = range(8, 20)  # the barriers of a view after which a step is measured, modulo the period
PERIOD = 1000
SLOW_STEPS = 5
LEAST_WAIT_S = 0.1  # shorter waits are left to the insights
LEAST_WAIT_SHARE = 0.25  # of the passes; with overlap even a fast exchange lasts as long as the backward pass


class SlowExchange:
    """One worker's timer for the gradient exchange. Call :meth:`begin` and :meth:`end` in training steps only."""

    def __init__(self, reducer: GradientReducer) -> None:
        self._reducer = reducer
        self._times: tuple[float, float] | None = None  # the duration and the end time of the open step's passes
        self._slow_steps = 0
        #: For the next barrier: the seconds of the last step's exchange, passes and round trip, if it was slow.
        self.report: tuple[float, ...] = ()

    def begin(self, passes_s: float) -> None:
        """Start timing the gradient exchange. Only a few steps are timed, and in the others this does nothing.

        `passes_s` is the number of seconds that this worker's passes took in this step.
        """
        reducer = self._reducer
        transport = self._reducer.transport
        self._times = None
        if len(transport.hosts) == 1 or transport.is_forming or transport.barriers % PERIOD not in MEASURED:
            return
        began = time.perf_counter()
        if reducer.overlap.began_at is None and (stream := current_stream(reducer.layout.device)) is not None:
            stream.synchronize()  # the passes may only be queued; with overlap their end has waited for the device
        now = time.perf_counter()
        self._times = passes_s + now - began, now

    def end(self, parts: Sequence[BarrierPart]) -> str:
        """Stop timing the gradient exchange, and return advice for the user on speeding it up, or "".

        `parts` has the reports that the members sent at the end of this step. Advice is returned at the moment when all
        of them have reported a slow exchange for `SLOW_STEPS` steps in a row.
        """
        self.report = ()
        if self._times is not None:
            now = time.perf_counter()
            passes_s, ended_at = self._times
            exchange_s = now - (self._reducer.overlap.began_at or ended_at)
            if exchange_s > passes_s and now - ended_at > max(LEAST_WAIT_S, LEAST_WAIT_SHARE * passes_s):
                self.report = exchange_s, passes_s, self._reducer.transport.round_trip_s()
        self._slow_steps = self._slow_steps + 1 if all(part.slow_exchange for part in parts) else 0
        if self._slow_steps != SLOW_STEPS:
            return ""
        exchanges_s, passes, round_trips_s = zip(*(part.slow_exchange for part in parts), strict=True)
        reducer = self._reducer
        exchange = Exchange(min(exchanges_s), max(round_trips_s), reducer.gradient_bytes, len(reducer.transport.hosts))
        return (
            f"the exchange of gradients between hosts takes {exchange.took_s:.2f} s{exchange.describe_latency()}, and "
            f"the passes only {max(passes):.2f} s; these would help: {', '.join(remedies(reducer, exchange))}"
        )


def remedies(reducer: GradientReducer, exchange: Exchange) -> Iterator[str]:
    """Yield changes that would speed up the measured `exchange`, make it rarer, or overlap it with computation."""
    if exchange.is_bandwidth_bound:
        yield from _remedies_for_bytes(reducer, exchange)
    yield "hosts that are closer together" if exchange.is_latency_bound else "--interface with a faster network"
    yield "a larger batch with more --shards (fewer exchanges)"


def _remedies_for_bytes(reducer: GradientReducer, exchange: Exchange) -> Iterator[str]:
    options = reducer.transport.options
    strategy = reducer.strategy
    is_cpu = reducer.layout.device.type == "cpu"
    if options.overlap == "off" and strategy.is_mean:
        yield "--overlap on"
    if options.transport == "links" and strategy.is_mean and not is_cpu:
        yield "--transport auto"
    if not options.insecure and not is_cpu:  # NCCL may have a faster network than the links
        yield "--insecure on a trusted network (NCCL in place of TLS)"
    elif not options.insecure and strategy.is_mean and not exchange.gains_from_compression:
        yield "--insecure on a trusted network (no TLS)"
    is_wide = any(bucket.narrow is None and bucket.dtype == torch.float32 for bucket in reducer.layout.buckets)
    if strategy.is_mean and is_wide and not strategy.adds_bfloat16 and reducer.name == "allreduce":
        yield "--sync-opt dtype=bfloat16 (half the bytes)"
    if strategy.is_mean and not options.shares_device and exchange.gains_from_compression:
        yield "--sync powersgd (compression)"
