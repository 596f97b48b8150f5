"""The part of the training state that records the script's position and past progress."""

from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor, Reshardings
from orch_runtime.protocol.sharding.stream_assignment import Progress


@dataclass(slots=True)
class History:
    """The script's position in training, its loop settings and its last logged values. Equal on all members."""

    cursor: Cursor  # of the next step, or the open one
    cuts: Reshardings  # each shard count, with the step from which it applied
    training: Training | None = None  # the settings of the script's loops
    # A joining worker has to start at the beginning of an epoch. See
    # plugins/runtime/orch_runtime/worker/loops/batch_loop.py.
    irregular: bool = False
    iterations: int = 0  # iterations over each batch; 0: not known
    means: dict[str, float] = field(default_factory=dict)  # logged by the previous step's passes
    outer: dict[str, float] = field(default_factory=dict)  # logged by its post-backward code
    stream: Progress | None = None  # the progress of the newest loop over a stream

    @classmethod
    def first(cls, shards: int) -> "History":
        return cls(Cursor(shards), ((0, shards),))

    def at(self, cursor: Cursor) -> "History":
        """Return a copy of the history with its position set to `cursor`."""
        return replace(self, cursor=cursor)
