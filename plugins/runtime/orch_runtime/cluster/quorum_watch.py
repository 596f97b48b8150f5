"""The thread with which an agent that has no leader restarts the agents of the job's coordinators.

:mod:`orch_runtime.protocol.agent.quorum_recovery` has the rules.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import AgentId
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_runtime.agent import saved_states
from orch_runtime.local.priority import carry_data
from orch_runtime.protocol.agent import quorum_recovery
from orch_runtime.protocol.agent.quorum_recovery import RestartSchedule

LOOK_S = 1.0
CLOSE_S = 20.0  # for a request to the backend; a folder that hangs must not keep the agent from exiting

logger = logging.getLogger(__name__)


class QuorumWatch:
    """One agent's watch for a job without a leader. The callbacks are called on its thread.

    Args:
        folder: The agent's folder, in or beside which there may be newer cluster states.
        job: The job's description.
        agent: The agent's id.
        leaderless: Returns the agent's cluster state while it lacks a leader and wants one, and otherwise None.
        make_launcher: Creates the job's launcher.
        report: Receives an event for the user.
    """

    def __init__(
        self,
        folder: Path,
        job: JobFile,
        agent: AgentId,
        leaderless: Callable[[], ClusterState | None],
        make_launcher: Callable[[], Launcher],
        report: Callable[[Event], None],
    ) -> None:
        self._folder, self._job, self._agent = folder, job, agent
        self._leaderless, self._make_launcher, self._report = leaderless, make_launcher, report
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="quorum-watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the thread. Blocks."""
        self._closing.set()
        if self._thread.ident is not None:
            self._thread.join(CLOSE_S)

    def _run(self) -> None:
        carry_data()  # the backend's programs must not inherit the agent's real-time priority
        while not self._closing.wait(LOOK_S):
            self._follow_outage()

    def _follow_outage(self) -> None:
        """Act on the present outage, if there is one, until it is over."""
        began, schedule, has_advised = time.monotonic(), RestartSchedule(self._agent, random.random()), False
        while (state := self._leaderless()) is not None and not self._closing.is_set():
            leaderless_s = time.monotonic() - began
            if schedule.is_due(state, leaderless_s):
                saved = saved_states.newest(self._folder, self._job, saved_states.RECENT)
                state = state if saved is None or saved.revision <= state.revision else saved
                schedule.started(self._restart(schedule.names(state, leaderless_s)), leaderless_s)
            if leaderless_s >= quorum_recovery.ADVICE_S and not has_advised and not state.is_ending:
                has_advised = True
                self._report(Event(time.time(), "quorum-lost", quorum_recovery.advice(state)))
            self._closing.wait(LOOK_S)

    def _restart(self, names: Sequence[str]) -> Collection[str]:
        """Restart those of the named agents that are not running, and return the names of those started."""
        assert self._job.spec.cluster is not None
        if not names:
            return ()
        try:
            launcher = self._make_launcher()
            try:
                started = launcher.restart(names, self._job.spec.cluster.per_host)
            finally:
                launcher.detach()
        except Exception as error:  # plugin code; it is tried again
            logger.warning(
                "event=not-restarted why=%r", str(error), exc_info=not isinstance(error, OrchError | OSError)
            )
            return ()
        for name in started:
            text = f"the agent of {name} is started again, because the job has no leader and needs its coordinator"
            self._report(Event(time.time(), "agent-restarted", text, host=name))
        return started
