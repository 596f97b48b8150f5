"""The thread that restores a lost Raft quorum by restarting the agents whose hosts ran coordinators.

:mod:`orch_runtime.protocol.agent.quorum_recovery` has the rules.
"""

import contextlib
import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.address import host_of
from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.errors import OrchError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SUBMITTER, AgentId
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_core.network import links
from orch_runtime.agent import saved_states
from orch_runtime.frontend.notices import print_notice
from orch_runtime.local.priority import reset_priority
from orch_runtime.protocol.agent import quorum_recovery
from orch_runtime.protocol.agent.quorum_recovery import RestartSchedule

LOOK_S = 1.0
PROBE_S = 1.0
CLOSE_S = 20.0  # for a request to the backend; a folder that hangs must not keep the agent from exiting

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class QuorumWatch:
    """A thread that restarts the agents that host coordinators when the job has no leader.

    The callbacks are called on this thread.

    Attributes:
        folder: The agent's job folder. It and the other agents' folders beside it are searched for saved states.
        job: The job's description.
        agent: The agent's id.
        leaderless: Returns the agent's last cluster state, or None if the agent has a leader or is exiting.
        make_launcher: Creates the plugin that starts agents on other hosts.
        report: Receives an event for the user.
    """

    folder: Path
    job: JobFile
    agent: AgentId
    leaderless: Callable[[], ClusterState | None]
    make_launcher: Callable[[], Launcher]
    report: Callable[[Event], None]

    def __post_init__(self) -> None:
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="quorum-watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the thread that watches for a lost Raft quorum, and wait up to `CLOSE_S` seconds for it to exit."""
        self._closing.set()
        if self._thread.ident is not None:
            self._thread.join(CLOSE_S)

    def _run(self) -> None:
        reset_priority()  # the backend's programs must not inherit the agent's real-time priority
        while not self._closing.wait(LOOK_S):
            self._follow_outage()

    def _follow_outage(self) -> None:
        """Keep trying to restart missing coordinators for as long as the job has no leader."""
        began = time.monotonic()
        schedule = RestartSchedule(self.agent, random.random())
        has_advised = False
        while (state := self.leaderless()) is not None and not self._closing.is_set():
            leaderless_s = time.monotonic() - began
            if schedule.is_due(state, leaderless_s):
                saved = saved_states.newest(self.folder, self.job, saved_states.RECENT)
                state = state if saved is None or saved.revision <= state.revision else saved
                self._restart_missing(state, schedule, leaderless_s)
            if leaderless_s >= quorum_recovery.ADVICE_S and not has_advised and not state.is_ending:
                has_advised = True
                self.report(Event(time.time(), EventKind.QUORUM_LOST, quorum_recovery.advice(state)))
            self._closing.wait(LOOK_S)

    def _restart_missing(self, state: ClusterState, schedule: RestartSchedule, leaderless_s: float) -> None:
        """Make one attempt to restart the dead agents whose hosts ran coordinators, so that a quorum can form again."""
        cluster = self.job.spec.cluster
        assert cluster is not None
        if (replica := schedule.submitter(state, leaderless_s)) is not None and _is_refused(replica.address):
            name = replica.host
            address = host_of(replica.address)
            argv = [cluster.python, "-Pm", "orch_core.cli.main", "attach", f"--job={self.job.job}"]
            argv += [f"--restart-run={self.job.started_at!r}"]
            schedule.started([SUBMITTER], leaderless_s)
            self._restart(lambda launcher: [name] if launcher.restart_submitter(name, address, argv) else [])
        if names := schedule.names(state, leaderless_s):
            schedule.started(self._restart(lambda launcher: launcher.restart(names, cluster.per_host)), leaderless_s)

    def _restart(self, request: Callable[[Launcher], Collection[str]]) -> Collection[str]:
        """Restart dead agents, report each restart to the user, and return the names of the restarted agents.

        The callback `request` performs the restarts and returns the names. It receives a new instance of the plugin
        that launches agents. Any exception is logged, and the result is then empty.
        """
        try:
            launcher = self.make_launcher()
            try:
                started = request(launcher)
            finally:
                launcher.detach()
        except Exception as error:  # plugin code; it is tried again
            logger.warning(
                "event=not-restarted why=%r", str(error), exc_info=not isinstance(error, OrchError | OSError)
            )
            return ()
        for name in started:
            text = f"the agent of {name} is started again, because the job has no leader and needs its coordinator"
            self.report(Event(time.time(), EventKind.AGENT_RESTARTED, text, host=name))
        return started


@contextlib.contextmanager
def while_joining(
    folder: Path, job: JobFile, agent: AgentId, saved: ClusterState, make_launcher: Callable[[], Launcher]
) -> Iterator[None]:
    """Keep trying to restart lost coordinators during a `with` block, in which an agent waits to join the job.

    Normally the job's running agents restart lost coordinators, but all of them may be dead. `saved` is the last known
    cluster state.
    """

    def report(event: Event) -> None:
        with contextlib.suppress(OSError):
            print_notice(event.text)

    with contextlib.closing(QuorumWatch(folder, job, agent, lambda: saved, make_launcher, report)) as watch:
        watch.start()
        yield


def _is_refused(address: str) -> bool:
    """Return whether a connection to `address` is actively refused.

    A refusal shows that the host is up but its coordinator is not running, so restarting its agent may succeed.
    """
    try:
        links.dial_blocking(address, PROBE_S).close()
    except (OSError, OrchError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False
