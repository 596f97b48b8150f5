"""A worker's contributions to the current step: the gradients, buffers and logged values of its passes."""

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import SupportsFloat

from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.dataplane.tensors.buffer_values import BufferValues
from orch_runtime.dataplane.tensors.sparse_tensors import coalesced
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import Pass
from orch_runtime.worker.diagnostics.reproducibility import is_watched
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.step.gradient_norms import thinned
from orch_runtime.worker.step.logged_means import LoggedMeans
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.step_end import StepWork
from orch_runtime.worker.step.step_guard import StepGuard
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge


class Contributions:
    """The collector of this worker's results in the current step.

    It adds each pass's gradients to the reduction, and tells the step's state machine that the shard is done.
    """

    _gradients: GradientCollection  # this and `_guard` exist after start()
    _guard: StepGuard

    def __init__(
        self, bridge: ControlBridge, stepper: Stepper, state: TrainingState, prepared: Prepared, links: MemberLinks
    ) -> None:
        self._bridge = bridge
        self._stepper = stepper
        self._state = state
        self._prepared = prepared
        self._links = links
        self.work = StepWork()  # replaced when a training step or an evaluation begins

    def start(self, gradients: GradientCollection, guard: StepGuard) -> None:
        """Set the collector of gradients and the detector of bad steps, which exist only once the model is known."""
        self._gradients = gradients
        self._guard = guard

    @property
    def start_buffers(self) -> BufferValues:
        """The model's buffers as they were when the current step began."""
        return self._state.reducer.start_buffers

    def restore_buffers(self) -> None:
        """Reset the model's buffers to their values at the start of the step, as every pass must find them."""
        if self._prepared.buffers:
            self._state.reducer.restore_buffers(self._prepared.buffer_tensors(), self._prepared.put_buffer)

    def accumulate(self, micro_batches: int, *, is_local: bool) -> None:
        """Configure gradient accumulation for the current step.

        Each pass's gradient is a sum over `micro_batches` micro-batches, including those of earlier steps. If
        `is_local` is true, the members exchange no gradients in this step.
        """
        self.work.micro_batches = micro_batches
        self.work.is_local = is_local
        self._bridge.tell(is_local=is_local)
        if is_local:
            self._state.reducer.leave_out_gradients()

    def begin_pass(self, backward: Callable[[], None], weight: Callable[[], Weight]) -> None:
        """Start to collect the gradients of a new pass.

        The callback `backward` runs when autograd produces the first gradient. The callback `weight` returns the
        shard's weight in the mean over all shards.
        """
        if self._state.blocks is not None:
            self._state.blocks.begin_pass()
        self._gradients.begin_pass(backward, self.overlap_callback(weight))

    def overlap_callback(self, weight: Callable[[], Weight]) -> Callable[[int], None] | None:
        """Return a callback that starts to exchange gradients with other workers while the backward pass still runs.

        Call it with a parameter's index as soon as that parameter's gradient is ready. Return None instead if the
        exchange cannot start during this pass, for example because this worker has more shards to compute.
        """
        reducer = self._state.reducer
        task = self.work.task
        if not reducer.overlap.is_wanted or task is None or task.rehearsal or is_watched(self._state.global_step):
            return None
        if (reduction := self._stepper.reduce_after(task.shard)) is None:
            return None
        parameters = self._prepared.parameters
        return reducer.begin_last_pass(
            task.shard,
            reduction.assignment,
            reduction.index,
            self._state.cursor,
            lambda position: local_shards.ready_gradient(parameters[position]),
            weight,
            self._links.end_view,
        )

    def end_pass(
        self,
        shard: Shard,
        grads: list[Tensor | None],
        logged: Mapping[str, SupportsFloat],
        share: float,
        weight: Weight,
        coverage: dict[str, float] | None,
    ) -> None:
        """Add the gradients and logged values of a finished pass to the current step.

        Nothing is added if a joiner has run the pass only to check that it gets the same result as the members.

        `share` is the shard's relative size, which is 1 if the shards have equal sizes. `weight` is its weight in the
        mean over all shards, which may differ, for example because the script has called ``run.weigh``. Each tensor in
        `grads` is freed as soon as it has been added. `coverage` is as in `PassReport`.
        """
        assert self.work.task is not None
        if self.work.task.rehearsal:
            return
        if self._state.blocks is not None:
            self._state.blocks.end_pass(shard, grads, weight.factor / self._state.reducer.shards)
        buffers = self._prepared.buffer_tensors()
        carried = partial(self._state.carried.sent, shard)
        if self._state.reducer.has_sparse_round:  # or else the guard and the reducer would each coalesce them
            grads[:] = [coalesced(grad) if grad is not None and grad.is_sparse else grad for grad in grads]
        is_estimated = self.work.is_local and self._guard.accepts_estimates
        measured = self._guard.measure(thinned(grads) if is_estimated else grads, self.work.micro_batches)
        if self.work.is_local:
            grads = [None] * len(grads)
        release = partial(self._gradients.release, grads)
        self._state.reducer.contribute(
            shard, grads, buffers, logged, share, weight, carried, release, measured, coverage
        )
        took_s = time.perf_counter() - self.work.began
        self.work.passes_s += took_s
        with self._bridge as stepper:
            stepper.work.pass_finished(shard, int(1e6 * took_s))
        failpoints.reach("contributed", self._state.reducer.step)

    def add_zeros(self, task: Pass) -> None:
        """Contribute zeros for a shard without samples. No code of the script runs."""
        self.work.task = task
        self.work.began = time.perf_counter()
        shard = task.shard
        if task.rehearsal:
            return
        nothing = [None] * len(self._prepared.parameters)
        self._state.reducer.contribute(shard, nothing, self._state.reducer.start_buffers, {}, 0.0)
        with self._bridge as stepper:
            stepper.work.pass_finished(shard)

    def end_evaluated(self, shard: Shard, totals: LoggedMeans) -> None:
        """Finish one `shard` of an evaluation: restore the model's buffers, and submit the shard's logged sums."""
        self.restore_buffers()
        self.add_totals(shard, totals)

    def add_totals(self, shard: Shard, totals: LoggedMeans) -> None:
        """Submit the sums of the values logged for a shard, in an evaluation or other step without gradients."""
        sums = {name: total for name, (total, _) in totals.rows.items()}
        self._state.reducer.report(shard, sums, {name: weight for name, (_, weight) in totals.rows.items()})
        with self._bridge as stepper:
            stepper.work.pass_finished(shard)
