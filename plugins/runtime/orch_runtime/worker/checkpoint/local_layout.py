"""The choice of which of a worker's processes writes which part of each sharded parameter to a checkpoint."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.checkpoints.regions import Box, is_partition
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.sharded.local_shards import Region
from orch_runtime.worker.state.packing import sharded_in


@dataclass(frozen=True, slots=True)
class LocalLayout:
    """The region of each sharded parameter that one of a worker's processes holds, by parameter name."""

    rank: int
    size: int
    regions: Mapping[str, Region]
    written: Collection[str]  # the parameters that this process writes, as the lowest rank that holds the region
    placements: Mapping[str, Any]  # PyTorch's description, for people who read the manifest

    @classmethod
    def agreed(cls, ranks: LocalRanks, parameters: Mapping[str, Tensor]) -> LocalLayout:
        """Gather the parameter regions of all local ranks, and return this process's layout. All ranks must call this.

        Raises ConfigurationError unless the local shards of each parameter add up to the whole.
        """
        sharded = {name: value for name, value in parameters.items() if local_shards.is_sharded(value)}
        regions = {name: local_shards.region(value) for name, value in sharded.items()}
        all_regions = ranks.gather("the layout of checkpoints", regions)
        written = set()
        for name, region in regions.items():
            boxes = [box_of(rank_regions[name]) for rank_regions in all_regions]
            if not is_partition([box for box in {*boxes} if box.elements], region.whole):
                raise ConfigurationError(
                    f"parameter {name} is sharded in a way that checkpoints cannot store: each process must hold one "
                    f"rectangular region of it, as with fully_shard() and parallelize_module()"
                )
            if boxes.index(box_of(region)) == ranks.rank:
                written.add(name)
        placements = {name: _described(value) for name, value in sharded.items()}
        return cls(ranks.rank, ranks.size, regions, written, placements)


def box_of(region: Region) -> Box:
    return Box(region.offsets, region.shape)


def sharded_like(state: Mapping[str, Any], names: Sequence[str]) -> dict[int, str]:
    """Find the saved tensors that are split among processes in the same way as a parameter, such as Adam's moments.

    `state` is the metadata of a saved training state. `names` lists the names of the model's tensors, parameters first.
    Returns a dict that maps the index of each such tensor to the name of its parameter.
    """
    like = dict(enumerate(names[: len(state["grads"])]))
    like |= {index: name for name, index in zip(names, state["grads"], strict=False) if isinstance(index, int)}
    like |= sharded_in(state["optimizers"])
    return like | {state["others_from"] + index: name for index, name in sharded_in(state["others"]).items()}


def _described(parameter: Any) -> dict[str, Any]:
    return {"mesh": list(parameter.device_mesh.shape), "placements": [*map(repr, parameter.placements)]}
