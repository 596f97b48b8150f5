"""The part of the training state that records the script's position and past progress."""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor, Reshardings
from orch_core.contracts.guard import Finding, StepRanges

PLENTY = 2**48  # samples: more than any stream has

Spread = tuple[tuple[int, ...], ...]  # each shard's lanes, the next one to read first


class Mark(NamedTuple):
    """A point in one partition of a streamed data set at which reading can resume, skipping the earlier samples."""

    at: int = 0  # samples before it
    checksum: int = 0  # of those samples
    state: str = ""  # the data set's own state at this point


class Lane(NamedTuple):
    """The read progress of one lane (a partition of a stream), counted in samples."""

    read: int = 0  # consumed by applied steps
    seen: int = 0  # the lane has at least this many
    ended: bool = False  # the lane has exactly `seen` samples
    checked: int = 0  # the samples that `checksum` covers; fewer than `read` if the script skipped batches
    checksum: int = 0
    mark: Mark = Mark()

    @property
    def left(self) -> int:
        """The number of unread samples in this partition of the stream, or PLENTY if its end is not known yet."""
        return self.seen - self.read if self.ended else PLENTY


@dataclass(frozen=True, slots=True)
class Progress:
    """A record of how far a loop has read a streamed data set. It is part of the training state."""

    epoch: int
    turn: int  # the index of this loop within the epoch
    lanes: tuple[Lane, ...]
    spread: Spread
    batches: int = 0  # the number of completed batches
    lacking: int = 0  # batches in which a shard had no lane, since lanes were last redistributed

    @property
    def read(self) -> int:
        return sum(lane.read for lane in self.lanes)


class GuardRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The saved state of the plugin that detects bad steps, such as loss spikes. It is part of the training state.

    This is a msgspec Struct, because every step creates a new instance and a dataclass would be too slow.
    """

    guard: str = ""  # the plugin to which `history` belongs
    history: bytes = b""  # in MessagePack
    skipped: StepRanges = ()
    skipped_in_a_row: int = 0  # by the plugin
    reported: tuple[int, ...] = ()  # the last steps that the plugin has objected to
    suspect: Finding | None = None  # a non-finite step that may yet reach the weights


@dataclass(slots=True)
class LoopHistory:
    """The part of the training state that records the script's progress. It is equal on all members.

    It includes the position in the data, settings such as the batch size, and the values logged in the last step.
    """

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
    guard: GuardRecord = field(default_factory=GuardRecord)
    accumulates: bool = False  # the members have gradients that no snapshot has; see `loops/accumulation.py`
    # The run and the point at which code of the main worker was last due; see `loops/main_code.py`.
    main_due: tuple[int, int, int, int] | None = None

    @classmethod
    def first(cls, shards: int) -> LoopHistory:
        return cls(Cursor(shards), ((0, shards),))

    def at(self, cursor: Cursor) -> LoopHistory:
        """Return a copy of this record of training progress, with `cursor` as its position in the data."""
        return replace(self, cursor=cursor)
