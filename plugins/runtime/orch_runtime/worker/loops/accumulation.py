"""Gradient accumulation for framework adapters that run each micro-batch as a separate orch step.

In a *local step*, workers exchange no gradients. They still exchange model buffers and the values of ``run.log`` and
``run.carry``. The adapter adds up each shard's gradients, and the workers exchange the sums in a later step.

These sums are not part of the saved training state. So until they are exchanged, no worker can join, and the job
neither pauses nor ends. A worker that takes over a shard rebuilds the sum by repeating that shard's earlier passes.
"""

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from orch_core.contracts.guard import DEFAULT_GUARD
from orch_core.contracts.ids import GlobalStep, Shard
from orch_runtime.dataplane.tensors.buffer_values import BufferValues
from orch_runtime.dataplane.tensors.side_stream import has_room
from orch_runtime.dataplane.tensors.sparse_tensors import stored_bytes
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.seeds import pass_seed, seed_all
from orch_runtime.worker.loops.batch_loop import BatchLoop


@dataclass(frozen=True, slots=True)
class StepInputs:
    """A record of a step's data position and model buffers, with which its passes can be repeated later.

    It does not include the model's weights or the script's own Python objects.
    """

    step: GlobalStep
    loader: Loader  # a shallow copy, which keeps its epoch's order
    start: int
    buffers: BufferValues
    requires_grad: Sequence[bool]


class Accumulation:
    """The interface through which a framework adapter adds up gradients over steps before workers exchange them.

    All members must make the same calls.
    """

    def __init__(self, batch_loop: BatchLoop) -> None:
        self._context = batch_loop.context
        self._steps = batch_loop.context.steps

    @property
    def obstacle(self) -> str:
        """The reason why this job must exchange gradients in every step, or "" if it may accumulate them locally."""
        spec = self._context.spec
        if not self._steps.is_mean or self._steps.has_owners:
            return f"--sync {spec.sync} is not a plain mean"
        if spec.skip_steps or spec.guard not in ("", DEFAULT_GUARD) or "skip" in spec.guard_options.values():
            return "the guard or --skip-steps may skip a single batch"
        return "the job has --mixed-hardware" * spec.mixed_hardware

    @property
    def is_open(self) -> bool:
        """Whether the workers have accumulated gradients that they have not exchanged yet.

        These gradients are not part of the training state, so a copy of that state is then not enough to continue.
        """
        return self._steps.history.accumulates

    @is_open.setter
    def is_open(self, value: bool) -> None:
        self._steps.data_position.set_accumulating(accumulates=value)

    @property
    def has_optimized(self) -> bool:
        """Whether an optimizer given to ``run.prepare`` has stepped since the current batch began."""
        return self._steps.gradients.stepped

    @property
    def is_rehearsal(self) -> bool:
        """Whether the result of the current pass will be discarded.

        This is true for a pass that a joiner runs only as a test. It is also true under `orch replay`, which repeats
        past steps for debugging.
        """
        return self._steps.work.task is not None and self._steps.work.task.rehearsal

    def announce(self, micro_batches: int, *, is_local: bool) -> None:
        """Set how many micro-batches are accumulated in the current step. Call this before the step's passes.

        If `is_local` is true, each worker keeps its gradients in this step instead of sending them to the others.
        """
        self._steps.contributions.accumulate(micro_batches, is_local=is_local)

    def inputs(self, earlier: StepInputs | None) -> StepInputs:
        """Return a record of the current step's data position and model buffers, for repeating its passes later.

        Call this before the step's first pass. `earlier` is this method's result for a previous step, or None. To save
        memory, the two records share the copies of unchanged buffers.
        """
        position = self._context.position
        assert position.loader is not None
        buffers = self._steps.contributions.start_buffers if earlier is None else self.copy_buffers(earlier)
        trained = [parameter.requires_grad for parameter in self._context.prepared.parameters]
        return StepInputs(self._steps.global_step, copy.copy(position.loader), position.start, buffers, trained)

    @contextmanager
    def repeating(self, inputs: StepInputs, shard: Shard) -> Iterator[Any]:
        """Set up a context in which the pass over `shard` from an earlier step can be run again.

        `inputs` is the record of that step's data position and model buffers. The context yields the shard's samples,
        and resets `.grad`, the buffers and the RNG state. It does not undo that on exit, so the caller must then set up
        the current step's pass again.
        """
        context = self._context
        loader = inputs.loader
        data = loader.load(loader.task(inputs.start, self._steps.cursor.shards, shard))
        self.put_buffers(inputs.buffers)
        seed_all(pass_seed(context.seed.value, inputs.step, shard), context.generator)
        pairs = zip(context.prepared.parameters, inputs.requires_grad, strict=True)
        toggled = [parameter for parameter, was_trained in pairs if parameter.requires_grad != was_trained]
        self._steps.gradients.begin_pass(lambda: None)
        try:
            _toggle(toggled)
            yield data
        finally:
            _toggle(toggled)
            self._steps.gradients.leave_pass()

    def make_room(self, gradients: list[Tensor | None]) -> None:
        """Move a shard's accumulated gradients to the host while another shard runs, if device memory is short."""
        on_device = [gradient for gradient in gradients if gradient is not None and not gradient.is_cpu]
        if on_device and not has_room(on_device[0].device, sum(map(stored_bytes, on_device))):
            gradients[:] = [None if gradient is None else gradient.cpu() for gradient in gradients]

    def put_sum(self, gradients: Sequence[Tensor | None]) -> None:
        """Set each parameter's `.grad` to its entry in `gradients`, moving that tensor to the parameter's device."""
        pairs = zip(gradients, self._context.prepared.parameters, strict=True)
        self._steps.gradients.put(
            [None if gradient is None else gradient.to(parameter.device) for gradient, parameter in pairs]
        )

    def put_buffers(self, values: BufferValues) -> None:
        values.restore(self._context.prepared.buffer_tensors(), self._context.prepared.put_buffer)

    def copy_buffers(self, earlier: StepInputs) -> BufferValues:
        """Return a copy of the model's buffers.

        `earlier` holds the copies that were made for a previous step. They are reused for buffers that have not
        changed.
        """
        return earlier.buffers.after(self._context.prepared.buffer_tensors())


def _toggle(parameters: Sequence[Tensor]) -> None:
    for parameter in parameters:
        parameter.requires_grad_(not parameter.requires_grad)
