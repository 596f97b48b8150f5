"""Gradient norms, which are computed without waiting for the device.

Their copy to the host is queued on the device's stream after the backward pass, and is read after the members have
exchanged their gradients. That exchange waits for the same stream, so the copy is complete by then. A worker that
trains alone has no exchange, and may have to wait for the copy.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import compress

import torch
from torch import Tensor

from orch_runtime.dataplane.tensors import many_tensors
from orch_runtime.dataplane.tensors.device_copies import HostCopy
from orch_runtime.dataplane.tensors.sparse_tensors import elements

SMALL = 4096  # elements; copying a tensor of this size costs less than a torch call
THINNED_FROM = 1 << 20  # elements
BLOCK = 1021  # elements; a prime, so that the columns vary by row
EVERY = 16  # `thinned` keeps one block in this many


class Norms:
    """The Euclidean norms of plain, dense tensors. The computation needs no temporary copy on an accelerator."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._norms = [0.0] * len(tensors)
        groups: dict[tuple[torch.device, torch.dtype], list[int]] = defaultdict(list)
        for position, tensor in enumerate(tensors):
            if tensor.is_cpu and tensor.dtype is torch.float32 and tensor.is_contiguous():
                flat = tensor if tensor.ndim == 1 else tensor.view(-1)  # BLAS is faster than torch's own kernel
                self._norms[position] = math.sqrt(flat.dot(flat).item())
            else:
                groups[tensor.device, tensor.dtype].append(position)
        self._copies = [
            (positions, HostCopy(_norms([tensors[position] for position in positions], dtype)))
            for (_, dtype), positions in groups.items()
        ]

    def read(self) -> list[float]:
        """Return the norms in the order of the tensors. A norm is infinite if its square overflows."""
        for positions, copy in self._copies:
            for position, norm in zip(positions, copy.read(), strict=True):
                self._norms[position] = norm
        return self._norms


class SmallGradients:
    """A helper that concatenates the gradients of small float32 CPU parameters, so that one call finds their norm."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._is_small = [
            parameter.is_cpu and parameter.dtype is torch.float32 and parameter.numel() <= SMALL
            for parameter in parameters
        ]
        self._is_large = [not is_small for is_small in self._is_small]

    def joined(self, gradients: Sequence[Tensor | None]) -> list[Tensor]:
        """Convert `gradients` to a list of dense tensors from which their total norm can be computed.

        The small gradients are concatenated into one tensor. A sparse gradient is replaced by its stored values.
        """
        flat = many_tensors.concatenated(
            [gradient for gradient in compress(gradients, self._is_small) if gradient is not None]
        )
        tensors = gradients if flat is None else [flat, *compress(gradients, self._is_large)]
        return [*filter(has_norm, [elements(gradient) for gradient in tensors if gradient is not None])]


def thinned(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Return `gradients` with each large CPU tensor replaced by a short vector of about the same norm.

    The vector is computed from evenly spaced elements. Such an estimate is enough during gradient accumulation, because
    the exact norm is computed after the last micro-batch.
    """
    return [
        _sample(gradient) if gradient is not None and _is_slow_to_read(gradient) else gradient for gradient in gradients
    ]


def _is_slow_to_read(tensor: Tensor) -> bool:
    is_large = tensor.is_cpu and tensor.numel() >= THINNED_FROM and tensor.layout is torch.strided
    return is_large and tensor.dtype in (torch.float32, torch.bfloat16) and tensor.is_contiguous()


def _sample(tensor: Tensor) -> Tensor:
    blocks = tensor.detach().view(-1).unfold(0, BLOCK, BLOCK * EVERY)
    norms: Tensor = torch.linalg.vector_norm(blocks, dim=1)
    return norms * math.sqrt(tensor.numel() / blocks.numel())


def has_norm(tensor: Tensor) -> bool:
    """Return whether :class:`Norms` supports `tensor`: it must be dense, and float or complex with at least 16 bits."""
    return (
        tensor.layout is torch.strided and tensor.itemsize > 1 and (tensor.is_floating_point() or tensor.is_complex())
    )


def sum_of_squares(values: Iterable[float]) -> float:
    return sum([value * value for value in values])  # `**` raises an error where this overflows


def _norms(tensors: list[Tensor], dtype: torch.dtype) -> Tensor:
    wide = torch.float32 if dtype is torch.float16 else None  # a norm of finite values may exceed float16's range
    return torch.stack(torch._foreach_norm(tensors, 2, dtype=wide))
