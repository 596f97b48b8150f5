"""What this worker has done in the open step."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import WorkerId
from orch_core.dataplane.wire.group import Group
from orch_core.protocol.worker.stepper import REHEARSED, Pass


@dataclass(slots=True)
class Work:
    """Each step has a new one, and it counts until the next step is open."""

    ends_epoch: bool = False  # with this batch
    theirs: Cursor | None = None  # where the members were, if their results are here
    before: Cursor | None = None  # where the script was when this exchange began, if it is no step of the script
    evaluated: Mapping[str, float] = field(default_factory=dict)  # the means, if it was an evaluation
    said: str = ""  # by this worker's script to all others
    found: list[str] = field(default_factory=list)  # by its readers of a stream, for all others
    gathered: Sequence[str] = ()  # what all members have said, or found
    compared: tuple[Sequence[str], Sequence[WorkerId]] = ((), ())  # what this step's digests are of, and all members
    task: Pass | None = None  # the newest pass
    began: float = 0.0  # time.perf_counter(), when it did
    taste: int = 0  # a checksum of some of what shard 0 has read, if it was read here
    rehearsed: bool = False  # ... beside the members
    passes: int = 0
    bytes_sent: int = 0
    waits: list[tuple[int, int]] = field(default_factory=list)  # for other members: time.perf_counter_ns()

    def count_traffic(self, group: Group | None, sent_before: int) -> None:
        """Add the group's waits, and the bytes that it has sent since its counter stood at `sent_before`."""
        if group is not None:
            self.bytes_sent += group.bytes_sent - sent_before
            self.waits += group.take_waits()

    def has_read(self, taste: int) -> None:
        assert self.task is not None
        if self.task.shard == REHEARSED:
            self.taste, self.rehearsed = taste, self.task.rehearsal
