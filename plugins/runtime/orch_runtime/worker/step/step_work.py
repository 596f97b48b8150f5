"""The record of what this worker has done in the open step."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import WorkerId
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.protocol.worker.stepper import REHEARSED, Pass


@dataclass(slots=True)
class StepWork:
    """This worker's record of one training step or evaluation, which stays current until the next one opens."""

    ends_epoch: bool = False  # the epoch ends with this batch
    members_cursor: Cursor | None = None  # the members' cursor, if their results have already arrived
    before: Cursor | None = None  # the cursor to return to after a protocol step without gradients
    evaluated: Mapping[str, float] = field(default_factory=dict)  # the means, if it was an evaluation
    payload: str = ""  # the string that this worker sends in a gather
    found: list[str] = field(default_factory=list)  # the findings of its stream readers, which are sent to all members
    gathered: Sequence[str] = ()  # the payload or findings of every member
    compared: tuple[Sequence[str], Sequence[WorkerId]] = ((), ())  # the names of the digests, and the members
    task: Pass | None = None  # the newest pass
    began: float = 0.0  # when that pass began, by time.perf_counter()
    data_checksum: int = 0  # a checksum of some of what shard 0 has read, if it was read here
    rehearsed: bool = False  # shard 0 was read in a joiner's trial pass
    passes: int = 0
    bytes_sent: int = 0
    waits: list[tuple[int, int]] = field(default_factory=list)  # waits for members, by time.perf_counter_ns()

    def count_traffic(self, group: PeerGroup | None, sent_before: int) -> None:
        """Add the group's waits, and the bytes that it has sent since its counter stood at `sent_before`."""
        if group is not None:
            self.bytes_sent += group.bytes_sent - sent_before
            self.waits += group.take_waits()

    def record_data_checksum(self, data_checksum: int) -> None:
        """Record the checksum of the current pass's data, if the pass is over shard 0."""
        assert self.task is not None
        if self.task.shard == REHEARSED:
            self.data_checksum, self.rehearsed = data_checksum, self.task.rehearsal
