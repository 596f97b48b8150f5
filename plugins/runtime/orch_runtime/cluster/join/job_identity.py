"""The check that a command joins the right job, when the user starts one command on each host.

Such a job is identified by its rendezvous endpoint and the scheduler's job ID.

The job's name is not enough. Users often submit one batch script several times from a shared directory, and all those
jobs have the same name and access token. So a job folder with the right name may belong to another job. The coordinator
addresses saved in it are only hints about where to search.
"""

import contextlib
import glob
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.address import split
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import ClusterSpec, JobFile
from orch_core.network.hosts import endpoints
from orch_runtime.agent import folder, saved_states

SCHEDULER_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")


@dataclass(frozen=True, slots=True)
class Traces:
    """The information that a joining host has found in existing folders of its job.

    It consists of addresses at which coordinators may still run, and the start time of the latest job that has ended.
    """

    coordinators: frozenset[tuple[str, ...]] = frozenset()  # of each unfinished job, without the endpoint
    ended: float = 0.0  # the start time of the newest job that has ended, or 0


@dataclass(frozen=True, slots=True)
class JobIdentity:
    """The rendezvous endpoint and scheduler job ID that identify which job a command should join."""

    endpoint: str
    scheduler_job: str = ""  # see `ClusterSpec.scheduler_job`

    @staticmethod
    def of(endpoint: str, environment: Mapping[str, str]) -> JobIdentity:
        """Return the identity of the job to join, from its endpoint and the scheduler's job ID in `environment`."""
        found = (f"{name}={environment[name]}" for name in SCHEDULER_VARIABLES if environment.get(name))
        return JobIdentity(endpoint, next(found, ""))

    def contradicts(self, cluster: ClusterSpec | None) -> bool:
        """Return whether the job with the settings `cluster` is certainly not the job that this command should join.

        The rendezvous endpoint and the scheduler's job ID are compared. Earlier releases did not record them, so a
        missing value does not count as a mismatch.
        """
        if cluster is None or cluster.backend:
            return True
        has_other_endpoint = bool(cluster.endpoint) and not _is_same_address(cluster.endpoint, self.endpoint)
        return has_other_endpoint or cluster.is_of_another(self.scheduler_job)

    def check_scheduler_job(self, cluster: ClusterSpec) -> None:
        """Raise ConfigurationError if the job that has answered at the endpoint belongs to another scheduler job."""
        if cluster.is_of_another(self.scheduler_job):
            raise ConfigurationError(
                f"the job at {self.endpoint} was started with {cluster.scheduler_job}, and this command with "
                f"{self.scheduler_job}: give each job its own port, or unset {self.scheduler_job.partition('=')[0]} to "
                "add this host to that job"
            )

    def traces(self, home: Path, name: str, typed: tuple[str, ...]) -> Traces:
        """Search the job folders in the directory `home` for information that helps this host to join its job.

        Return the saved coordinator addresses of matching jobs that are unfinished, and the start time of the latest
        matching job that has ended. `name` is the job's name, and `typed` is the current command line.
        """
        coordinators = set[tuple[str, ...]]()
        ended = 0.0
        for path in home.glob(f"{glob.escape(name)}@*"):
            with contextlib.suppress(ConfigurationError):
                job = folder.read_description(path)
                if job.spec.cluster is None or self.contradicts(job.spec.cluster):
                    continue
                if (saved := saved_states.newest(path, job)) is not None and saved.status.final:
                    ended = max(ended, saved.started_at)
                elif job.spec.cluster.endpoint or _was_repeated_here(path, job, typed):
                    coordinators.add(
                        tuple(replica.address for replica in job.coordinators if replica.address != self.endpoint)
                    )
        return Traces(frozenset(coordinators - {()}), ended)


def _was_repeated_here(path: Path, job: JobFile, typed: tuple[str, ...]) -> bool:
    """Return whether the job folder `path` was created on this host by the command line `typed`.

    This recognizes a job's folder even if an earlier release wrote it, and did not record the rendezvous endpoint.
    """
    own = f"{job.job}@{socket.gethostname()}"
    return job.again == typed and own in (path.name, path.name.rpartition("-")[0])


def _is_same_address(first: str, second: str) -> bool:
    """Return whether two addresses are equal, or name the same port of one host in two ways."""
    if first == second or split(first)[1] != split(second)[1]:
        return first == second
    try:
        return not {*endpoints(*split(first))}.isdisjoint(endpoints(*split(second)))
    except ConfigurationError:  # the name of a lost host may be unknown
        return False
