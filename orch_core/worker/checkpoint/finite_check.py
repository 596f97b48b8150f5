"""Whether training has spoilt a model: whether there is a NaN or an infinity in its weights.

Losses do not tell. One may be infinite in a single step that the script skips, and others are never logged. Optimizers
and most buffers do not tell either: a mask is full of infinities. So this looks at what no model can do without, its
parameters and running averages. A frozen parameter may be a mask, too, but never NaN.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from orch_core.dataplane.tensors.model_buffers import AVERAGED


def weights(names: Sequence[str], requires_grad: Sequence[bool]) -> dict[str, bool]:
    """Which of a state's tensors to look at, and whether each may be infinite. `names`: of all parameters, then of all
    buffers. `requires_grad`: of the parameters."""
    frozen = {name: not requires for name, requires in zip(names, requires_grad, strict=False)}
    return frozen | {name: False for name in names[len(frozen) :] if name.rpartition(".")[2] in AVERAGED}


def is_spoilt(tensor: Tensor, *, may_be_infinite: bool = False) -> bool:
    """In one pass over its memory. `torch.isfinite` takes ten times as long, and memory."""
    if not tensor.numel() or not (tensor.is_floating_point() or tensor.is_complex()):
        return False
    plain = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    low, high = torch.aminmax(plain.float() if plain.dtype.itemsize == 1 else plain)  # both are NaN if any value is
    return bool(low.isnan() if may_be_infinite else not (low.isfinite() and high.isfinite()))
