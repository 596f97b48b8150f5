"""The state that a Raft replica keeps for each of its peers."""

from dataclasses import dataclass

from orch_consensus_raft.messages import DiskId

NEVER = float("-inf")


@dataclass(slots=True)
class Progress:
    """A peer's replication progress (figure 2: nextIndex, matchIndex), last contact and disk id.

    Times are by the node's logical clock, except for `touched`.
    """

    next: int = 1
    match: int = 0
    heard: float = 0.0  # last contact
    touched: float = NEVER  # last contact, in real time
    corrected: int = 0  # `next` after the last rejection; equal rejections are ignored until `corrected_until`
    corrected_until: float = 0.0
    disk: DiskId | None = None  # the disk from which the peer last sent a message
    current_at: float = NEVER  # the peer holds everything that was committed at this time
    goal: int = 0  # the commit index at `goal_at`, when the peer's present round of catching up began
    goal_at: float = NEVER

    def acknowledge(self, index: int, commit: int, clock: float) -> None:
        """Record that the peer holds the log up to `index`, at a time when the leader has committed up to `commit`.

        A busy leader is always a little ahead, so catching up is measured in rounds (thesis 4.2.1).
        """
        self.match = max(self.match, index)
        self.next = max(self.next, self.match + 1)
        if self.match >= self.goal:
            self.current_at = clock if self.match >= commit else self.goal_at
            self.goal, self.goal_at = commit, clock
