"""A PyTorch function mode in which BatchNorm normalizes the parts of a batch with the statistics of the whole.

Statistics per shard are a difference that every data-parallel trainer has. They must not make a trial fail.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode


class FixedStatistics(TorchFunctionMode):
    """A mode that gives each BatchNorm layer the mean and variance of that layer's first input, as constants."""

    def __init__(self) -> None:
        super().__init__()
        self._statistics: dict[object, tuple[Tensor, Tensor]] = {}

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        options = kwargs or {}
        if func is not F.batch_norm or not options.get("training"):
            return func(*args, **options)
        inputs, running_mean, _ = args
        layer = id(running_mean), id(options.get("weight")), inputs.shape[1]
        if layer not in self._statistics:
            channels = inputs.detach().transpose(0, 1).flatten(1)
            like = next((tensor for tensor in (running_mean, options.get("weight")) if tensor is not None), inputs)
            channels = channels.to(like.dtype)
            self._statistics[layer] = channels.mean(1), channels.var(1, correction=0)
        return func(inputs, *self._statistics[layer], **{**options, "training": False})
