"""Job discovery for an agent that waited in a scheduler's queue, and may have outdated coordinator addresses.

This works only if the host that submitted the job keeps the job's folder on a shared file system. The other agents save
their cluster states on that file system, and those states contain the current addresses. If all coordinators are lost,
the new agent can restart them from such a state (:mod:`orch_runtime.protocol.agent.coordinator_restarts`).
"""

import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import SUBMITTER, AgentId
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_runtime.agent import folder, saved_states
from orch_runtime.cluster import launcher_factory
from orch_runtime.protocol.agent import coordinator_restarts, quorum_recovery

logger = logging.getLogger(__name__)


class JobIsOver(OrchError):
    """Raised if a job has ended before this agent could join it."""


class SharedFolder:
    """A new agent's access, through a shared file system, to the job folder of the host that submitted the job.

    The agent uses it to find coordinators that have changed hosts, or to restart them if all are lost.
    """

    def __init__(self, path: Path, job: JobFile) -> None:
        self.path = path
        self.job = job
        self._launcher: Launcher | None = None
        self._dead_since = ((-1, 0), 0.0)  # the revision and the submitting host's pid, since all hosts are dead

    @staticmethod
    def find(token: str) -> SharedFolder | None:
        """Return access to the job's folder on the host that submitted the job, if a shared file system allows it.

        The folder's path comes from an environment variable that is set when this agent is launched. Return None if the
        variable is missing, the folder is unreadable, or the job in it has a secret other than `token`. Also return
        None if the job's coordinators cannot change hosts.
        """
        if not (named := os.environ.get(launcher_factory.SUBMITTED_FROM)):
            return None
        try:
            job = folder.read_description(Path(named))
        except ConfigurationError:
            return None
        return SharedFolder(Path(named), job) if job.token == token and job.spec.coordinators_move else None

    @property
    def saved(self) -> ClusterState | None:
        """The newest cluster state that the job's agents have saved on the shared file system, or None.

        Only the most recently written files are compared.
        """
        return saved_states.newest(self.path, self.job, saved_states.RECENT)

    def addresses(self, given: Sequence[str]) -> tuple[str, ...]:
        """Return all known coordinator addresses: those saved in the job folder, and those `given` to the agent.

        Either list may be outdated.
        """
        return tuple(
            dict.fromkeys([*(replica.address for replica in folder.read_description(self.path).coordinators), *given])
        )

    def revive(
        self, agent: AgentId, host: str, ports: tuple[str, str], make_launcher: Callable[[], Launcher]
    ) -> ClusterState | None:
        """Check whether all of the job's hosts have died, so that this new agent must restart the coordinators.

        If so, return the cluster state from which to restart them. Otherwise return None, and the agent keeps waiting.
        Raises JobIsOver if the job has already ended.

        Call this method repeatedly while no leader answers. Call :meth:`close` when the wait is over.
        """
        saved = saved_states.newest(self.path, self.job)
        if not folder.is_unfinished(self.path) or (saved is not None and saved.status.final):
            raise JobIsOver(f"job {self.job.job} has ended before this host could join it")
        if saved is None or quorum_recovery.could_return(saved):
            return None
        try:
            if self._launcher is None:
                self._launcher = make_launcher()
                self._launcher.take_over()
            is_dead = launcher_factory.dead_agents(self._launcher)
            if not all(map(is_dead, saved.hosts_in_use)):
                return None
            if saved_states.newest(self.path, self.job) != saved:
                return None  # one of them has handed its coordinator over before it died
            if self._dead_since[0] != (seen := (saved.revision, folder.read_description(self.path).agent_pid)):
                self._dead_since = seen, time.monotonic()
            waited_s = time.monotonic() - self._dead_since[1]
            runs = folder.is_living(self.path)
            if not coordinator_restarts.is_abandoned(saved, is_dead, waited_s, submitter_runs=runs):
                return None
            hosts = [replica.host for replica in saved.coordinators if replica.agent != SUBMITTER]
            if not all(saved_states.is_visible(self.path, self.job, name) for name in hosts):
                return None  # they do not share this folder, and the job may have moved on without a trace here
            revived = coordinator_restarts.revived(saved, agent, host, ports, time.time())
            return revived if saved_states.claim_revival(self.path, revived) else None
        except (OrchError, OSError) as error:
            logger.info("event=not-revived why=%r", str(error))
            self.close()
            return None

    def close(self) -> None:
        launcher, self._launcher = self._launcher, None
        if launcher is not None:
            launcher.detach()
