"""The dtypes that can be sent and stored: those whose values are fully described by their bytes."""

import re
from collections.abc import Mapping

import torch
from torch import Tensor


def name_of(dtype: torch.dtype) -> str:
    """Return the name of a dtype without the `torch.` prefix."""
    return str(dtype).removeprefix("torch.")


_NOT_BYTES = re.compile(r"q.*|u?int[1-7]")  # the values of quantized tensors need a scale; torch cannot copy the others
DTYPES: Mapping[str, torch.dtype] = {
    name_of(dtype): dtype
    for dtype in vars(torch).values()
    if isinstance(dtype, torch.dtype) and not _NOT_BYTES.fullmatch(name_of(dtype))
}
OPAQUE = frozenset(dtype for name, dtype in DTYPES.items() if name.startswith(("bits", "float4")))  # they have no .to()


def why_not(tensor: Tensor) -> str:
    """Return why `tensor` cannot be sent and what to do, as a phrase to follow its name, or "" if it can be sent."""
    if tensor.layout != torch.strided:
        return "is a sparse tensor, which cannot be sent to other workers yet: keep it dense"
    if tensor.is_quantized:
        return "is a quantized tensor, which cannot be sent to other workers: keep its int_repr(), and its scale"
    if (name := name_of(tensor.dtype)) not in DTYPES:
        return f"is of {name}, which torch itself cannot copy: keep it as uint8, with .view(torch.uint8)"
    return ""
