"""Monitoring of consensus: election timing, Raft metrics, and log lines for leader changes and partitions."""

import asyncio
import logging
import time

from orch_core import telemetry
from orch_core.contracts.consensus import Consensus
from orch_runtime.coordinator.voting_messages import Obstacles
from orch_runtime.rpc.leader_outage import Absence, Back, Missed

LOOK_S = 0.1  # this also limits the precision of an election's span

logger = logging.getLogger(__name__)


class ElectionMonitor:
    """A monitor that polls the consensus status, because backends have no hook that reports a leader change."""

    def __init__(self, consensus: Consensus, obstacles: Obstacles | None = None) -> None:
        self._consensus = consensus
        self._obstacles = obstacles
        self._absence = Absence()  # tracks the loss of a quorum
        self.began_ns = time.time_ns()  # Unix time at which the current election began

    async def watch(self) -> None:
        """Poll the consensus status until cancelled, updating the Raft metrics and logging changes."""
        last: tuple[object, ...] = ()
        while True:
            status = self._consensus.status()
            if status.leader not in (None, status.id):
                self.began_ns = time.time_ns()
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

    def _log_outage(self, news: Missed | Back | None) -> None:
        match news:
            case Missed():
                logger.warning("event=partition text='in touch with no majority, so this replica can commit nothing'")
            case Back(took_s):
                logger.warning("event=healed text='in touch with a majority again' took_s=%.3f", took_s)
