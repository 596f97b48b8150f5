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

TOLERANCE = 1e-3  # relative; a power iteration, as in spectral normalization, may round differently in each pass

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
        for name, before in self._before.items():
            for part in (part for part in parts if name in whole or name in part):
                if not _agree(whole.get(name, before).cpu(), part.get(name, before).cpu()):
                    return name
        return ""

    def _present(self) -> Buffers:
        pairs = zip(self._prepared.buffers, self._prepared.buffer_tensors(), strict=True)
        return {
            buffer.name: local_shards.local(tensor).detach()
            for buffer, tensor in pairs
            if not buffer.name.endswith(AVERAGED) and tensor.layout == torch.strided
        }


def _agree(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors agree where both have elements. A cache is shorter after shorter samples."""
    if first.ndim != second.ndim:
        return not (first.numel() and second.numel())
    common = tuple(map(slice, map(min, first.shape, second.shape)))
    return is_close(first[common], second[common], TOLERANCE * magnitude(second[common]))
