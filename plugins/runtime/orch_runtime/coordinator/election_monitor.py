"""Monitoring of consensus: election timing, Raft metrics, and log lines for leader changes and partitions.

It also explains to the user why a coordinator cannot vote yet.
"""

import asyncio
import contextlib
import logging
import sys
import time
from pathlib import Path

from orch_core import telemetry
from orch_core.contracts.consensus import Consensus, ConsensusStatus
from orch_runtime.rpc.leader_outage import Absence, Back, Missed

LOOK_S = 0.1  # this also limits the precision of an election's span
STEADY_S = 1.5  # a leader that has lost its majority steps down sooner
PATIENCE_S = 1.0  # replicas that start together need less than this to connect

logger = logging.getLogger(__name__)


class ElectionMonitor:
    """A monitor that polls the consensus status, because backends have no hook that reports a leader change."""

    def __init__(self, consensus: Consensus, obstacles: Obstacles | None = None) -> None:
        self._consensus = consensus
        self._obstacles = obstacles
        self.has_taken_over = False  # this replica leads, and has committed its first cluster state
        self._absence = Absence()  # tracks the loss of a quorum
        self.began_ns = time.time_ns()  # Unix time at which the current election began
        self.led_at: float | None = None  # Unix time at which this process last knew of a leader with a quorum
        self._seen_since = self._seen_at = 0.0  # the newest period in which it has seen one without a long gap

    async def watch(self) -> None:
        """Poll the consensus status until cancelled, updating the Raft metrics and logging changes."""
        last: tuple[object, ...] = ()
        while True:
            status = self._consensus.status()
            if status.leader not in (None, status.id):
                self.began_ns = time.time_ns()
            self.note_leader(status, time.time())
            telemetry.RAFT_TERM.set(status.term)
            telemetry.RAFT_QUORUM.set(int(status.quorum))
            telemetry.RAFT_COMMIT_INDEX.set(status.commit_index)
            if self._obstacles is not None:
                self._obstacles.look(status, time.monotonic())
            self._log_outage(self._absence.look(status.quorum, time.monotonic()))
            present = (status.leader, status.term, status.quorum)
            if present != last:
                telemetry.hurry()
                logger.info(
                    "event=consensus role=%s leader=%s term=%d quorum=%s",
                    status.role,
                    status.leader or "nobody",
                    status.term,
                    str(status.quorum).lower(),
                )
            last = present
            await asyncio.sleep(LOOK_S)

    def note_leader(self, status: ConsensusStatus, wall: float) -> None:
        """Set `self.led_at` to the Unix time `wall` if `status` shows that there is a leader with a quorum.

        After a period without a leader, the leader must first last for STEADY_S seconds. The reason is that an old
        leader whose process was suspended may briefly appear to lead when it resumes.
        """
        if not status.quorum or status.leader is None or (status.leader == status.id and not self.has_taken_over):
            return
        if self.led_at is not None and wall - self._seen_at > STEADY_S:
            self._seen_since = wall
        self._seen_at = wall
        if wall - self._seen_since >= STEADY_S:
            self.led_at = wall

    def _log_outage(self, news: Missed | Back | None) -> None:
        needed = "usable store" if self._consensus.uses_external_store else "majority"
        match news:
            case Missed():
                logger.warning("event=partition text='in touch with no %s, so this replica can commit nothing'", needed)
            case Back(took_s):
                logger.warning("event=healed text='in touch with a %s again' took_s=%.3f", needed, took_s)


def obstacle(status: ConsensusStatus, folder: Path) -> str:
    """Return a message that tells the user why this coordinator cannot vote in Raft, and how to fix that.

    Return "" if nothing prevents it from voting.
    """
    me = status.id
    if me in status.refused:
        known = f"{me} has no vote: it started without its log, but the other coordinators remember that it had one"
        if status.leader is None:
            return (
                f"{known}. There is no leader, because electing one takes a majority of coordinators with their logs:"
                f" start the others, too. To begin a new job instead, empty the folders of all coordinators"
            )
        return (
            f"{known}. If you can restore {folder} exactly as it was (a backup is too old), stop {me}, restore the"
            f" folder and start {me} again. If the folder is lost for good, leave {me} running and type"
            f" `orch evict {me} --dead` on a host with an agent"
        )
    if status.missing:
        return (
            f"{me} waits for {', '.join(status.missing)}: a job starts when all its coordinators run; after that a"
            f" majority is enough. If they do run, open both ports of each --replica in its host's firewall, this one's"
            f" too"
        )
    return ""


class Obstacles:
    """A reporter that tells the user when this coordinator cannot vote in Raft, and when it can again.

    It writes to the log and to the terminal.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._text = ""
        self._since = 0.0
        self._reported = ""

    def look(self, status: ConsensusStatus, now: float) -> None:
        """Report that this coordinator has been unable to vote for PATIENCE_S seconds, or that it can vote again.

        `now` is monotonic time in seconds.
        """
        text = obstacle(status, self._folder)
        if text != self._text:
            self._text = text
            self._since = now
        if text == self._reported or (text and now - self._since < PATIENCE_S):
            return
        self._reported = text
        say(text or f"{status.id} has a vote now")


def say(text: str) -> None:
    """Write a warning to the log and to the terminal."""
    logger.warning("event=obstacle text=%r", text)
    with contextlib.suppress(OSError):  # under an agent this is a file, and its disk may be full
        print(f"orch: {text}", file=sys.stderr, flush=True)
