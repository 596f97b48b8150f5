"""The gradient of the placeholder parameter that stands for partitioned weights in the script's optimizer.

This small parameter is called the *handle*. The real weights are spread over the members, so no worker has their whole
gradient. The handle's gradient is therefore set to a vector with a fixed direction and the real gradient's norm. When
clipping by norm or a GradScaler scales this vector, the members scale the real gradient by the same factor. Any other
change to the vector is an error, because it cannot be carried over to the real gradient.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from orch_core.contracts.errors import LoopError

# In float32 its norm equals its first element. So clipping by value changes this direction whenever it could have
# changed any element of the real gradient.
DIRECTION = (1.0, 2.0**-12)
TOLERANCE = 1e-6

CHANGED_IN_PASS = (
    "the gradient of {name} was changed within a pass, or the loss uses its parameter `handle` directly, as a penalty "
    "on model.parameters() does; that cannot reach weights on other processes: compute penalties from the layer's "
    "output, and clip just before optimizer.step()"
)
NOT_SCALED = (
    "the gradient of {name} is on other processes, and can only be scaled as a whole: clip it with clip_grad_norm_(), "
    "or leave its parameter out of the code that changes gradients"
)
NOT_OF_THIS_STEP = (
    "the gradient of {name} is on other processes, which keep it for one step only: call optimizer.step() and "
    "zero_grad() once for each batch, and accumulate gradients with more --shards or run.steps(micro_batches=...)"
)
OTHER_NORM = (
    "the script clips or measures gradients with a norm_type other than 2, but a table on the parameter servers "
    "has only a 2-norm: use norm_type=2, or clip the table's parameters() in a call of their own with it"
)


class HandleGradient:
    """An object that sets the gradient of the parameter `handle`, and finds out how the script has scaled it.

    `handle` is a small placeholder that stands for the partitioned weights called `name` in the script's optimizer.
    """

    def __init__(self, name: str, handle: Tensor) -> None:
        self._name = name
        self._handle = handle
        self._accumulates = False  # the script has not cleared the previous step's gradient
        self._norm: float | None = None  # of the applied step's gradient, while the holders have that gradient

    def with_norm(self, norm: float) -> Tensor:
        """Return a small vector with the given norm and a fixed direction.

        The script sees this vector in place of the gradient of partitioned weights, which no single worker has in full.
        """
        values = torch.tensor([norm * part for part in DIRECTION], dtype=torch.float32, device="cpu")
        return values.to(self._handle.device)

    def check_pass(self, gradient: Tensor, norms: list[float]) -> None:
        """Raise LoopError if the script has tried to alter the gradient of partitioned weights during a pass.

        The script sees only a small placeholder parameter in place of those weights, and `gradient` is the
        placeholder's gradient. During the pass, orch has added one vector to it for each entry of `norms`, using
        :meth:`with_norm`. It must still equal the sum of those vectors.
        """
        total = sum(norms)
        tolerance = TOLERANCE * len(norms)
        values = gradient.tolist()
        overflows = not (math.isfinite(total) or math.isfinite(values[0]))
        is_sum = all(_is_close(value, total * part, tolerance) for value, part in zip(values, DIRECTION, strict=True))
        if not norms or not (overflows or is_sum):
            raise LoopError(CHANGED_IN_PASS.format(name=self._name))

    def note_left(self, left: Tensor | None) -> None:
        """Record whether the script has omitted to clear the previous gradient of the partitioned weights.

        The script sees only a small placeholder parameter in place of those weights. `left` is the placeholder's
        `.grad` from before the step. Call this before the step is applied, which may overwrite that tensor.
        """
        self._accumulates = left is not None and bool(left.any())

    def write(self, norm: float) -> None:
        """Set the gradient of the small parameter that stands for partitioned weights in the script's optimizer.

        It becomes a vector of length `norm`, which is the norm of the weights' real gradient.

        Nothing is written if the script has not cleared the previous step's gradient, because gradients of these
        weights cannot be accumulated over steps.
        """
        if not self._accumulates:  # which is an error only if an optimizer is to apply the sum
            self._handle.grad = self.with_norm(norm)
            self._norm = self._handle.grad.tolist()[0]

    def note_other_norm(self, tensors: Sequence[Tensor]) -> None:
        """Raise LoopError if `tensors`, of which the script computes another norm than 2, include the placeholder."""
        gradient = self._handle.grad
        if gradient is not None and any(tensor is gradient or tensor is self._handle for tensor in tensors):
            raise LoopError(OTHER_NORM)

    def expire(self) -> None:
        """Record that the last step's gradient of the partitioned weights was discarded, so it cannot be applied."""
        self._norm = None

    def factor(self, optimizer: Optimizer) -> float | None:
        """Return the factor by which clipping or a GradScaler has scaled the gradient of the partitioned weights.

        The script sees only a small placeholder parameter in place of those weights, so the factor is read from the
        placeholder's gradient. It is NaN if that gradient is not finite. Return None if the gradient was cleared, or if
        `optimizer` skips this step.

        Raises LoopError if the gradient is not from this step, or was changed in any way other than scaling.
        """
        # A GradScaler leaves it to a fused optimizer to unscale the gradients, and to skip the step.
        loss_scale = getattr(optimizer, "grad_scale", None)
        if self._handle.grad is None or getattr(optimizer, "found_inf", False):
            return None
        first, second = self._handle.grad.tolist()
        if first == second == 0 and self._norm != 0:
            return None
        if self._norm is None:
            raise LoopError(NOT_OF_THIS_STEP.format(name=self._name))
        if not math.isfinite(first):
            return math.nan
        is_scaled = _is_close(second, first * DIRECTION[1], TOLERANCE) and math.isfinite(self._norm)
        if not is_scaled:
            raise LoopError(NOT_SCALED.format(name=self._name))
        factor: float = first / self._norm if self._norm else 1.0
        return factor if loss_scale is None else factor / float(loss_scale)


def _is_close(value: float, expected: float, tolerance: float) -> bool:
    return math.isclose(value, expected, rel_tol=tolerance, abs_tol=torch.finfo(torch.float32).tiny)
