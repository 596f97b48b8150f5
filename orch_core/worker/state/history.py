"""What State(s) says besides tensors: where the script is, and what came before."""

from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor, Reshardings
from orch_core.protocol.sharding.stream_lanes import Progress


@dataclass(slots=True)
class History:
    """Equal on all members."""

    cursor: Cursor  # of the next step, or the open one
    cuts: Reshardings  # into how many shards batches were cut, from which steps on
    training: Training | None = None  # the numbers of the script's loops
    irregular: bool = False  # a joining worker has to start at the beginning of an epoch: see `loops.loops`
    iterations: int = 0  # through each batch; 0: not known
    means: dict[str, float] = field(default_factory=dict)  # logged in the step before: by its passes
    outer: dict[str, float] = field(default_factory=dict)  # and by its outer body
    stream: Progress | None = None  # of the newest loop over one

    @classmethod
    def first(cls, shards: int) -> "History":
        return cls(Cursor(shards), ((0, shards),))

    def at(self, cursor: Cursor) -> "History":
        """A copy that stands there."""
        return replace(self, cursor=cursor)
