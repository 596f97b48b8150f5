"""Messages that explain to the user why a coordinator cannot vote yet."""

import logging
import sys
from pathlib import Path

from orch_core.contracts.consensus import ConsensusStatus

PATIENCE_S = 1.0  # replicas that start together need less than this to connect

logger = logging.getLogger(__name__)


def obstacle(status: ConsensusStatus, folder: Path) -> str:
    """Return a message that explains why this replica cannot vote and what to do, or "" if nothing is wrong."""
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
            f" majority is enough"
        )
    return ""


class Obstacles:
    """A reporter of lasting problems that keep a replica from voting, and of their end, in the log and the terminal."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._text, self._since, self._told = "", 0.0, ""

    def look(self, status: ConsensusStatus, now: float) -> None:
        """Report a problem in `status` once it has lasted PATIENCE_S, or its end.

        `now` is monotonic time in seconds.
        """
        text = obstacle(status, self._folder)
        if text != self._text:
            self._text, self._since = text, now
        if text == self._told or (text and now - self._since < PATIENCE_S):
            return
        self._told = text
        say(text or f"{status.id} has a vote now")


def say(text: str) -> None:
    """Write a warning to the log and to the terminal."""
    logger.warning("event=obstacle text=%r", text)
    print(f"orch: {text}", file=sys.stderr, flush=True)
