"""Merging of the results of a worker's processes, which divide the samples of each shard among themselves.

One process's samples are called a *slice*. FSDP averages the gradients of the slices equally, but a slice may have to
count more, for example because it has more samples. So just before FSDP averages, each gradient is multiplied by
``weight of its slice / mean weight of all slices``.

When the pass ends, the processes merge their logged values, and copy the model's buffers from local rank 0. After that
they differ only in which part of each DTensor they hold.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from orch_runtime.dataplane.device.ordered_calls import OrderedCalls
from orch_runtime.worker.data.checksums import sample_checksum
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.internals.backward_patch import Losses, wrap_backward
from orch_runtime.worker.internals.torch_private import is_alias, is_in_backward
from orch_runtime.worker.loops.current_pass import CurrentPass, PassReport
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.sharded import fsdp_state, local_shards
from orch_runtime.worker.sharded.local_mesh import LocalMesh
from orch_runtime.worker.state.digests import digests_of
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.logged_means import LoggedMeans

UNWEIGHED = (
    "a gradient was computed by a backward pass that orch has not seen, so the slices of the worker's processes were "
    "not weighed: call loss.backward() or torch.autograd.backward(), in the script's main thread"
)
SPARSE = "FSDP cannot reduce a sparse gradient: build the embedding layers of a sharded model with sparse=False"
WEIGHED_LATE = (
    "run.weigh() has changed the weight after loss.backward(), in which FSDP has already averaged the gradients of the "
    "worker's processes: call it once, before the pass's first backward()"
)
OTHER_DATA_ON_RANKS = (
    "the processes of one worker have different data sets or samplers: give all of them the whole data set, because "
    "orch gives each process its slice"
)
WEIGHED_BY_SOME = (
    "only some of a worker's processes have called run.weigh() in this pass, so its counts would be mixed with counts "
    "of samples: call it in every pass, with 0 if there is nothing to count"
)
OWN_FACTORS = (
    "the processes of a worker have scaled their local shards by different numbers, {factors}: do not divide gradients "
    "by a count of the process's own tokens; let the loss be a mean, and give the count to run.weigh()"
)
WEIGHED_EQUALLY = (
    "run.weigh(1) gives the same weight to slices with different numbers of samples, so the result depends on "
    "--procs-per-worker: give it a count of samples or tokens"
)
OTHER_PARAMETERS = (
    "{name} got a gradient on some of a worker's processes only, so FSDP has added up different parameters: let every "
    "pass use the same parameters for all samples, for example by adding 0 * parameter.sum() to the module's output"
)


class SliceReport(NamedTuple):
    """The report that each process of a worker sends to the others at the end of a pass."""

    logged: Mapping[str, float]
    weight: float
    samples: int
    is_weighed: bool  # the weight is from ``run.weigh``
    has_gradient: bytes  # for each parameter
    buffers: Sequence[int]  # checksums
    has_own_weight: bool  # the weight is not the number of samples
    logged_weights: Mapping[str, float]


@dataclass(eq=False, repr=False)
class SlicedPasses:
    """The hooks that combine the results of a worker's processes, each of which computes a part of a micro-batch.

    Such a part is called a slice. Its gradient is weighted by its number of samples, or by the value of ``run.weigh``.
    """

    _mesh: LocalMesh
    _prepared: Prepared
    _pass: CurrentPass
    _guard: LoopGuard
    _ordered_calls: Callable[[], OrderedCalls | None]

    def __post_init__(self) -> None:
        self._ranks = self._mesh.ranks
        self._orders_calls = False  # in this backward pass, which is the same on all processes
        self._factor: float | None = None  # for this process's gradients, during a backward pass
        self._has_weighed = self._has_warned = False

    def start(self) -> None:
        """Install the forward, backward and optimizer hooks, once the script has registered all objects with orch."""
        wrap_backward(self._backward)
        fsdp_state.around_reductions(self._weigh, self._release_calls)
        self._mesh.writes.is_state = self._is_state
        names = {id(module): name for name, module in self._prepared.modules}
        for module in self._prepared.fsdp_modules:
            place = f"the forward pass of {names[id(module)] or 'the model'} ({type(module).__name__})"
            meet: Any = torch.compiler.disable(functools.partial(self._meet, place))
            module.register_forward_pre_hook(meet, prepend=True)
        for index, optimizer in enumerate(self._prepared.optimizers):
            optimizer.register_step_pre_hook(
                torch.compiler.disable(functools.partial(self._check_optimizer_step, index))
            )

    def check_data(self, loader: IndexedLoader) -> None:
        """Raise LoopError if the worker's processes have different data sets or samplers.

        The processes compare the order of their samples, and the contents of the first sample. The second comparison is
        skipped if loading is random, which each process detects by loading that sample twice.
        """
        first, again = (sample_checksum(loader.first_sample(), 0) for _ in range(2))
        local = (loader.order.checksum, loader.order.span), first if first == again else None
        orders, firsts = zip(*self._ranks.gather("the start of a loop", local), strict=True)
        if len({*orders}) > 1 or (None not in firsts and len({*firsts}) > 1):
            raise self._guard.wrong(OTHER_DATA_ON_RANKS)

    def _is_state(self, shard: Tensor) -> bool:
        """Return whether a DTensor may be a parameter or a gradient, rather than an activation.

        `shard` is the part of the DTensor that this process holds.
        """
        report = self._pass.report
        if report is None or (report.backward_weight is not None and self._factor is None):
            return True
        return any(is_alias(shard, local_shards.local(parameter)) for parameter in self._prepared.parameters)

    def _check_optimizer_step(self, index: int, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Raise LoopError unless all of the worker's processes take the same optimizer step.

        They must use equal learning rates, and must have scaled their gradients and weights by equal factors.
        """
        rates = [float(group.get("lr") or 0) for group in optimizer.param_groups]
        place = f"step() of optimizer {index} with the learning rates {rates}"
        for factors in zip_longest(*self._ranks.gather(place, self._mesh.writes.take_factors()), fillvalue=1.0):
            if not np.allclose(factors, factors[0], rtol=1e-5, atol=0, equal_nan=True):
                raise self._guard.wrong(OWN_FACTORS.format(factors=" and ".join(map(str, dict.fromkeys(factors)))))

    def _meet(self, place: str, *_: object) -> None:
        """Wait for the worker's other processes, and raise an error unless all have reached the same `place`.

        This detects processes that run different submodules of the model. Without the check, FSDP would hang, or would
        mix the weights of those submodules in one all-gather.
        """
        if not is_in_backward():  # activation checkpointing repeats what has been compared
            self._ranks.gather(place, None)

    # ---------------------------------------------------------------- the backward pass

    def _backward(self, losses: Losses, run: Callable[[Losses], None]) -> None:
        report = self._pass.report
        if report is None or self._factor is not None:  # reentrant checkpointing calls backward() inside another
            run(losses)
            return
        weight = report.backward_weight = self._weight(report)
        local = weight, report.own_weight is not None, self._ordered_calls() is not None
        weights, weighed, ordered = zip(*self._ranks.gather("loss.backward()", local), strict=True)
        weights = weights[:: self._mesh.tp]
        self._orders_calls = any(ordered)
        report.slices_weight = math.fsum(weights) if any(weighed) else None
        is_uneven = len({*weights}) > 1 and not report.is_summed
        self._factor = weight * len(weights) / math.fsum(weights) if is_uneven else float(weight > 0)
        try:
            run(losses)
        finally:
            self._factor = None
            self._orders_calls = False

    def _release_calls(self) -> None:
        """Launch the pending collectives with other workers that all of this worker's processes have requested.

        A collective that only some of the processes have requested so far stays pending.
        """
        if self._orders_calls:
            calls = self._ordered_calls()
            count = self._ranks.combined("a reduction of FSDP", math.inf if calls is None else calls.held, min)
            if calls is not None:
                calls.release(int(count))

    def _weigh(self, gradients: list[Tensor]) -> None:
        if any(gradient.is_sparse for gradient in gradients):
            raise self._guard.wrong(SPARSE)
        if self._pass.report is None or self._mesh.slices == 1:
            return
        if self._factor is None:
            raise self._guard.wrong(UNWEIGHED)
        self._has_weighed = True
        if self._factor == 0:  # a mean over no tokens is NaN, and so is 0 times its gradient
            torch._foreach_zero_(gradients)
        elif self._factor != 1:
            gradients[:] = torch._foreach_mul(gradients, self._factor)  # two of them may share memory

    def _weight(self, report: PassReport) -> float:
        """Return the weight of this process's samples in the mean gradient: their number, unless it has another one.

        Raises LoopError if the weight has changed since ``backward()``.
        """
        own = report.own_weight
        weight = report.counted if own is None or not report.counted else own
        if self._mesh.slices > 1 and report.backward_weight not in (None, weight):
            raise self._guard.wrong(WEIGHED_LATE)
        return weight

    # ---------------------------------------------------------------- the end of a pass

    def merge(self, report: PassReport, gradients: Sequence[Tensor | None] | None = None) -> LoggedMeans:
        """Combine the values that the worker's processes have logged in a pass, and return their weighted totals.

        `report` is this process's summary of the pass. Its logged values and its weight in the batch's mean are
        replaced with those of the whole worker.

        In training, `gradients` has this process's gradients. They are checked, and the model's buffers are
        synchronized. In an evaluation, `gradients` is None.
        """
        has_gradient = bytes(gradient is not None for gradient in gradients or ())
        buffers = [] if gradients is None else digests_of(self._prepared.buffer_tensors())
        is_weighed = report.weight is not None
        local = SliceReport(
            *(report.read_logged(), self._weight(report), report.counted, is_weighed, has_gradient, buffers),
            has_own_weight=report.own_weight is not None,
            logged_weights=report.logged_weights,
        )
        everyone = self._ranks.gather("the end of a pass", local)
        if gradients is not None:
            self._check_gradients(report, everyone)
            self._share_buffers(everyone)
        slices = everyone[:: self._mesh.tp]
        totals = LoggedMeans()
        self._check_weights([part for part in slices if part.samples])
        total = math.fsum(part.weight for part in slices)
        for part in slices:
            for name, value in part.logged.items() if part.weight else ():
                totals.log({name: value}, part.logged_weights.get(name, part.weight))
        report.logged = dict(totals.means if total else slices[0].logged)
        own_names = {name for part in slices for name in part.logged_weights}
        report.logged_weights = {name: weight for name, (_, weight) in totals.rows.items() if name in own_names}
        report.divisor = None
        report.weight = report.slices_weight = total if any(part.has_own_weight for part in slices) else None
        return totals if total else LoggedMeans(dict.fromkeys(report.logged, (0.0, 0.0)))

    def _check_weights(self, slices: Sequence[SliceReport]) -> None:
        if len({part.is_weighed for part in slices}) > 1:
            raise self._guard.wrong(WEIGHED_BY_SOME)
        is_constant = (
            all(part.is_weighed and part.weight == 1 for part in slices) and len({part.samples for part in slices}) > 1
        )
        if is_constant and not (self._has_warned or self._ranks.rank):
            self._has_warned = True
            result_warnings.warn(WEIGHED_EQUALLY)

    def _check_gradients(self, report: PassReport, everyone: Sequence[SliceReport]) -> None:
        if len({part.has_gradient for part in everyone}) > 1:
            columns = zip(self._prepared.names, *(part.has_gradient for part in everyone), strict=True)
            name = next(name for name, *column in columns if len({*column}) > 1)
            raise self._guard.wrong(OTHER_PARAMETERS.format(name=name))
        if self._mesh.slices > 1 and any(everyone[0].has_gradient):
            if report.backward_weight is None or not self._has_weighed:
                raise self._guard.wrong(UNWEIGHED)
            for name in self._mesh.unaveraged:
                if everyone[0].has_gradient[self._prepared.names.index(name)]:
                    raise self._guard.wrong(f"{name} was unfrozen, but is outside of FSDP: apply fully_shard() to it")

    def _share_buffers(self, everyone: Sequence[SliceReport]) -> None:
        """Broadcast from local rank 0 the buffers that differ between the processes, as DDP does."""
        columns = zip(self._prepared.buffers, *(part.buffers for part in everyone), strict=True)
        if differing := [buffer for buffer, *column in columns if len({*column}) > 1]:
            values = self._ranks.decided("the buffers", lambda: [entry.tensor.detach().cpu() for entry in differing])
            for buffer, value in zip(differing, values, strict=True) if self._ranks.rank else ():
                buffer.put(value)
