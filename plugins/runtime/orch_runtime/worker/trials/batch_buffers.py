"""The test for buffers that a pass computes from its samples, such as a codebook's moving average or a queue of keys.

After a step, such a buffer would have only the first shard's value. A buffer that all shards change alike is right,
for example a counter of steps or a cache. So are running statistics, which are averaged over the shards.
"""

from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from orch_runtime.dataplane.tensors.model_buffers import AVERAGED
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.trials.merge_rules import is_close, magnitude
from orch_runtime.worker.variables.object_changes import is_equal, set_aside

TOLERANCE = 1e-2  # of a buffer's change
ROUNDING = 1e-6  # of its value. A power iteration, as in spectral normalization, may round differently in each pass
ALIGNMENTS = (0.0, 0.5, 1.0)  # a cache for shorter samples is the start, the middle or the end of a longer one

type Buffers = Mapping[str, Tensor]  # by name


class BatchBuffers:
    """The buffers of the prepared models as they are before a trial's passes."""

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        self._before = {name: set_aside(tensor) for name, tensor in self._present().items()}

    def changed(self) -> Buffers:
        """Return copies of the buffers that the pass which has just run has changed."""
        return {
            name: tensor.detach().to("cpu", copy=True)
            for name, tensor in self._present().items()
            if not is_equal(tensor.to(self._before[name].device), self._before[name])
        }

    def first_differing(self, whole: Buffers, parts: Collection[Buffers]) -> str:
        """Return the name of a buffer that a part of the samples leaves otherwise than all of them do, or "".

        The arguments are results of :meth:`changed`.
        """
        for name in (name for name in self._before if any(name in changed for changed in (whole, *parts))):
            before = self._before[name].cpu()
            value = whole.get(name, before)
            change = value - before if value.shape == before.shape and value.is_floating_point() else value
            allowed = TOLERANCE * magnitude(change) + ROUNDING * magnitude(value)
            values = [part.get(name, before) for part in parts]
            if not any(all(_agree(value, other, at, allowed) for other in values) for at in ALIGNMENTS):
                return name
        return ""

    def _present(self) -> Buffers:
        pairs = zip(self._prepared.buffers, self._prepared.buffer_tensors(), strict=True)
        return {
            buffer.name: local_shards.local(tensor).detach()
            for buffer, tensor in pairs
            if not buffer.name.endswith(AVERAGED) and tensor.layout == torch.strided
        }


def _agree(first: Tensor, second: Tensor, alignment: float, allowed: float) -> bool:
    """Return whether two tensors agree where both have elements, if the smaller is placed at `alignment`."""
    if first.ndim != second.ndim:
        return not (first.numel() and second.numel())

    def overlap(tensor: Tensor) -> Tensor:
        for dimension, common in enumerate(map(min, first.shape, second.shape)):
            tensor = tensor.narrow(dimension, int(alignment * (tensor.shape[dimension] - common)), common)
        return tensor

    return is_close(overlap(first), overlap(second), allowed)
