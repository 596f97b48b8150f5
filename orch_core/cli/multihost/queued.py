"""The search for a job by an agent that has waited in a queue, and whose command line may have outdated addresses.

This needs the submitting host's job folder on a shared file system. The agents' saved cluster states in it say where
the coordinators are now, or let this agent restart them (:mod:`orch_core.protocol.agent.revival`).
"""

import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from orch_core.agent import folder, launchers, saved_state
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import AgentId
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_core.protocol.agent import revival

logger = logging.getLogger(__name__)


class JobIsOver(OrchError):
    """The signal that a job has ended before this agent could join it."""


class SharedFolder:
    """The submitting host's folder of a job whose coordinators move, as seen from a host that shares it."""

    def __init__(self, path: Path, job: JobFile) -> None:
        self.path, self.job = path, job
        self.founder = ""  # this agent's coordinator, once it has revived the job
        self._launcher: Launcher | None = None
        self._began = time.monotonic()

    @staticmethod
    def find(token: str) -> "SharedFolder | None":
        """Return the folder of the job with this token, or None if no launcher has named it or it is not visible."""
        if not (named := os.environ.get(launchers.SUBMITTED_FROM)):
            return None
        try:
            job = folder.read_description(Path(named))
        except ConfigurationError:
            return None
        return SharedFolder(Path(named), job) if job.token == token and job.spec.coordinators_move else None

    def addresses(self) -> list[str]:
        return [one.address for one in folder.read_description(self.path).coordinators]

    def revive(
        self, agent: AgentId, host: str, ports: tuple[str, str], make_launcher: Callable[[], Launcher]
    ) -> ClusterState | None:
        """Return the cluster state with which this agent has to found new coordinators, or None if it must wait.

        Call this repeatedly while no leader answers, and then :meth:`close`. Raises JobIsOver.
        """
        saved = saved_state.newest(self.path, self.job)
        if not folder.is_unfinished(self.path) or (saved is not None and saved.status.final):
            raise JobIsOver(f"job {self.job.job} has ended before this host could join it")
        try:
            if self._launcher is None:
                self._launcher = make_launcher()
                self._launcher.take_over()
            is_dead = launchers.dead_agents(self._launcher)
            saved = saved_state.newest(self.path, self.job)  # now it includes the last words of those that are dead
            waited_s, runs = time.monotonic() - self._began, folder.is_living(self.path)
            if saved is None or not revival.is_abandoned(saved, is_dead, waited_s, submitter_runs=runs):
                return None
            revived = revival.revived(saved, agent, host, ports, time.time())
            if not saved_state.claim_revival(self.path, saved, revived):
                return None
        except (OrchError, OSError) as error:
            logger.info("event=not-revived why=%r", str(error))
            self.close()
            return None
        self.founder = revived.coordinators[0].id
        return revived

    def close(self) -> None:
        launcher, self._launcher = self._launcher, None
        if launcher is not None:
            launcher.detach()
