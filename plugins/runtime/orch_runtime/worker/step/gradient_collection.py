"""The collection of each pass's gradients from ``.grad``, and the detection of misuse of gradients and parameters.

Before each pass, ``.grad`` is set to None, so whatever it holds afterwards is that pass's gradient. When the step ends,
``.grad`` gets back the value that it had before the first pass, plus the mean gradient of all shards.

Three mistakes raise a LoopError that explains what to do: calling ``backward()`` outside a pass, stepping an optimizer
inside a pass, and changing parameters inside a pass.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_runtime.dataplane.tensors.sparse_tensors import accumulated
from orch_runtime.worker.devices.accelerator import Streams
from orch_runtime.worker.diagnostics.divergence_messages import FORWARD_WRITES, describe_max_norm
from orch_runtime.worker.internals import zero_grad_patch
from orch_runtime.worker.sharded import fsdp_state, local_shards
from orch_runtime.worker.state.prepared import Prepared

STEPS_BELONG = (
    "call optimizer.step() after the inner loop (`for ... in batch:`), where .grad holds the mean of all shards"
)
TWO_NETWORKS = (
    " (with two optimizers, as in a GAN, call both after the inner loop, or train each network on every other batch, "
    "by run.step % 2)"
)
CLOSURES = (
    " (LBFGS evaluates its closure several times per step, which is not possible here: use an optimizer that needs one "
    "gradient per step)"
)

SECOND_BACKWARD = (
    "a loop over run.loader() has one loss.backward() for each batch; add the losses up before it, or "
    "write `for batch in run.batches(...):`, where each `for x, y in batch:` has its own"
)

WITHHELD = (
    "a pass has ended with gradients that FSDP has not reduced, and they would be added to another shard's: leave out "
    "set_requires_gradient_sync(False), or set it to True before the pass's last backward(). To accumulate gradients, "
    "use more --shards"
)

RememberError = Callable[[LoopError], LoopError]


class GradientCollection:
    """The collector of each pass's gradients from `.grad`, with hooks that detect mistakes in the training loop.

    Each error is given to the callback `remember_error` before it is raised. If the script catches and ignores the
    error, its next call to orch raises it again.
    """

    def __init__(self, prepared: Prepared, remember_error: RememberError) -> None:
        self._prepared = prepared
        self._remember_error = remember_error
        self._parameters = prepared.parameters
        self._in_pass = False
        self._watching = False
        self._backward: Callable[[], None] | None = None  # called at the pass's first gradient
        self._each: Callable[[int], None] | None = None
        self._streams = Streams({parameter.device for parameter in self._parameters})
        self._is_on_cpu = all(parameter.is_cpu for parameter in self._parameters)  # so there are no streams
        self._versions: list[int] = []
        self._hooked: list[bool] = [False] * len(self._parameters)
        self.left: list[Tensor | None] = [None] * len(self._parameters)  # in `.grad` at the step's start
        self._anything_left = False
        self.stepped = False  # some optimizer has been stepped since the current batch began
        self.is_loader_loop = False  # the loop is over run.loader(), where passes and post-backward code share a body
        self._handles = [optimizer.register_step_pre_hook(self._before_step) for optimizer in prepared.optimizers]
        for obj in (*prepared.optimizers, *prepared.models):
            zero_grad_patch.watch(obj, self)

    def begin_step(self) -> None:
        """Record each parameter's `.grad` and version counter before the first pass of a step."""
        self.left = [parameter.grad for parameter in self._parameters]
        self._anything_left = any(grad is not None for grad in self.left)
        self._versions = [parameter._version for parameter in self._parameters]
        self._watching = True
        if not all(self._hooked):
            self._hook()

    def begin_pass(self, backward: Callable[[], None], each: Callable[[int], None] | None = None) -> None:
        """Clear every parameter's `.grad` for a new pass, and register two callbacks for that pass.

        `backward` is called once, when autograd produces the first gradient. `each` is called with the index of every
        parameter that gets a gradient. Both run in the thread that computes the gradient. On an accelerator, that is
        one of autograd's threads.
        """
        for parameter in self._parameters:
            parameter.grad = None
        self._backward = backward
        self._each = each
        self._in_pass = True

    def end_pass(self) -> list[Tensor | None]:
        """End the pass, and return each parameter's gradient. Raises LoopError if the pass has changed a parameter.

        If the model is split across the worker's processes, as with FSDP, only this process's slices are returned.
        """
        self._in_pass = False
        self._backward = None
        self._streams.join()
        if [parameter._version for parameter in self._parameters] != self._versions:
            raise self._remember_error(self._changed())
        if not self._prepared.is_sharded:
            return [parameter.grad for parameter in self._parameters]
        self._prepared.reshard()
        if fsdp_state.withholds_gradients(self._prepared.fsdp_modules):
            raise self._remember_error(LoopError(WITHHELD))
        return [local_shards.local_gradient(parameter.grad, parameter) for parameter in self._parameters]

    def release(self, gradients: list[Tensor | None], positions: Iterable[int]) -> None:
        """Release the gradients of the parameters whose indices are in `positions`, so their memory can be freed.

        Each is set to None both in `.grad` and in the list `gradients`, which :meth:`end_pass` has returned.
        """
        parameters = self._parameters
        for position in positions:
            gradients[position] = parameters[position].grad = None

    def write_mean(self, write: Callable[[Sequence[Tensor], Sequence[Tensor | None]], None]) -> None:
        """Set each parameter's `.grad` to the step's mean gradient, plus whatever it held before the step.

        The callback ``write(parameters, left)`` does the writing. `left` lists the gradients from before the step.

        The callback handles plain tensors only. For a parameter that is split across processes, as with FSDP, it gets
        this process's slice. The slice's new gradient is then attached to the parameter without a copy.
        """
        if not self._prepared.is_sharded:
            write(self._parameters, self.left)
            return
        self._prepared.reshard()
        plain = [local_shards.local(parameter).detach() for parameter in self._parameters]
        for shard, parameter in zip(plain, self._parameters, strict=True):  # a step's only pass leaves the mean there
            shard.grad = local_shards.local_gradient(parameter.grad, parameter)
            parameter.grad = None
        write(plain, [*map(local_shards.local_gradient, self.left, self._parameters)])
        for parameter, shard in zip(self._parameters, plain, strict=True):
            parameter.grad = None if shard.grad is None else local_shards.sharded_like(shard.grad, parameter)

    def leave_pass(self) -> None:
        """Record that no pass is running, even if the script has left its loop over shards early."""
        self._in_pass = False
        self._backward = None

    def take(self) -> list[Tensor | None]:
        """Return every parameter's `.grad`, and set it to None."""
        self._prepared.leftovers.keep()
        taken = [parameter.grad for parameter in self._parameters]
        self.put([None] * len(taken))
        return taken

    def add(self, gradients: Sequence[Tensor | None]) -> None:
        """Add `gradients` to the parameters' `.grad`, treating None as zero."""
        self.put(
            [
                current if added is None else accumulated(current, added, in_place=False)
                for current, added in zip(self.take(), gradients, strict=True)
            ]
        )

    def put(self, gradients: Sequence[Tensor | None]) -> None:
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient

    def stop_watching(self) -> None:
        """Let the script call ``backward()`` outside a pass without an error, until the next step begins.

        This is needed after training has ended, for example.
        """
        self._in_pass = self._watching = False

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Return a context with empty gradients, for a pass that belongs to no step. All is as before afterwards."""
        gradients = [parameter.grad for parameter in self._parameters]
        flags = self._in_pass, self._watching, self._backward, self._each, self._anything_left, self.stepped
        self.put([None] * len(gradients))
        self._in_pass = not self.is_loader_loop  # where a pass ends with `backward()`, the optimizer's step is no part
        self._watching = self._anything_left = False
        self._backward = self._each = None
        try:
            yield
        finally:
            self._streams.join()
            self._prepared.reshard()
            self.put(gradients)
            self._in_pass, self._watching, self._backward, self._each, self._anything_left, self.stepped = flags

    def close(self) -> None:
        """Remove the hooks, because hooks on parameters form a cycle that the garbage collector cannot free."""
        self.stop_watching()
        for handle in self._handles:
            handle.remove()

    # Checks for misuse

    def _hook(self) -> None:
        for index, parameter in enumerate(self._parameters):
            if parameter.requires_grad and not self._hooked[index]:
                hook = functools.partial(self._after_backward, index)
                self._handles.append(parameter.register_post_accumulate_grad_hook(hook))
                self._hooked[index] = True

    def _after_backward(self, index: int, parameter: Tensor) -> None:
        if self._in_pass and self._backward is None and self._each is None and self._is_on_cpu:
            return  # the usual case, for every parameter in every pass
        if self._in_pass or not self._watching:
            backward, self._backward = self._backward, None
            if backward is not None:
                backward()
            self._streams.follow()
            if self._each is not None and self._in_pass:
                self._each(index)
            return
        name = self._prepared.name_of.get(id(parameter), "?")
        if self.is_loader_loop:
            raise self._remember_error(
                LoopError(f"a second backward pass has reached {name} in one iteration: {SECOND_BACKWARD}")
            )
        lbfgs = any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in self._prepared.optimizers)
        raise self._remember_error(
            LoopError(
                f"a backward outside a pass: a gradient reached {name} outside of the inner loop, where it belongs to "
                f"no shard; call backward() only in `for ... in batch:`, once per pass, and do not collect the passes "
                f"in a list first{CLOSURES if lbfgs else ''}"
            )
        )

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self.stepped = True
        self._prepared.leftovers.keep()
        self._prepared.reshard()
        if not self._in_pass:
            return
        kind = type(optimizer).__name__
        name = next((self._prepared.name_of.get(id(p), "?") for g in optimizer.param_groups for p in g["params"]), "?")
        hint = CLOSURES if isinstance(optimizer, torch.optim.LBFGS) else ""
        hint = hint or (TWO_NETWORKS if len(self._prepared.optimizers) > 1 else "")
        raise self._remember_error(
            LoopError(f"{kind}.step() in a pass: {name} would have changed within the inner loop; {STEPS_BELONG}{hint}")
        )

    def before_zero_grad(self) -> None:
        if not self._in_pass or not self._anything_left or self.is_loader_loop:
            return
        raise self._remember_error(
            LoopError(
                "zero_grad() in a pass, while .grad still holds what the step before left in it: this would clear it "
                "for one shard only; call zero_grad() after the inner loop, next to optimizer.step()"
            )
        )

    def _changed(self) -> LoopError:
        for name, parameter, version in zip(self._prepared.names, self._parameters, self._versions, strict=True):
            if parameter._version == version:
                continue
            if message := describe_max_norm(name, parameter, self._prepared.models):
                return LoopError(message)
            message = f"parameter {name} changed in a pass: {FORWARD_WRITES}"
            if self.is_loader_loop:
                return LoopError(message)
            hint = TWO_NETWORKS if len(self._prepared.optimizers) > 1 else ""
            return LoopError(f"{message}. If an optimizer has changed it, {STEPS_BELONG}{hint}")
        raise AssertionError("unreachable")
