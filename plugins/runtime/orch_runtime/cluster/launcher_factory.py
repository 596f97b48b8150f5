"""The creation of a job's launcher, the plugin that starts agents on other hosts, for example through Slurm or SSH.

Any host of the job may create one.
"""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.job import JobFile, JobSpec
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.filesystem import write_atomically
from orch_runtime.agent.folder import OUTPUTS, TOKEN, read_description
from orch_runtime.cluster import prefix_relay
from orch_runtime.frontend.options import job_variables
from orch_runtime.local import known_secrets

SUBMITTED_FROM = "ORCH_SUBMITTED_FROM"  # set for launched agents: the job's folder on the submitting host
RECEIVER = "ORCH_DASHBOARD"  # set for launched agents: `Dashboard.receiver_for_hosts()`
# The prefixes of the variables that agents inherit.
PASSED_ON = ("ORCH_HOME", "ORCH_PROXY", "OTEL_", RECEIVER, "ORCH_RESULTS")


def inherited_variables() -> dict[str, str]:
    """Return the environment variables that this process passes on to the agents that it launches."""
    return {name: value for name, value in os.environ.items() if name.startswith(PASSED_ON)}


def of_job(folder: Path, job: JobFile, environment: Mapping[str, str]) -> Launcher:
    """Create the launcher of `job`, the plugin that starts its agents on other hosts. Raises ConfigurationError.

    The launcher needs a file with the job's access token, and a directory for the agents' output. Both are created in
    the job folder `folder`.
    """

    def addresses() -> list[str]:
        return [replica.address for replica in read_description(folder).coordinators]

    try:
        (folder / OUTPUTS).mkdir(mode=0o700, exist_ok=True)
        if not (folder / TOKEN).exists() or (folder / TOKEN).read_text().strip() != job.token:
            write_atomically(folder / TOKEN, f"{job.token}\n".encode(), mode=0o600)
    except OSError as error:
        raise ConfigurationError(f"the job folder {folder} cannot be used: {error.strerror or error}") from error
    return make(job.spec, folder, environment, addresses, insecure=job.insecure)


def make(
    spec: JobSpec,
    folder: Path,
    environment: Mapping[str, str],
    addresses: Callable[[], Sequence[str]],
    *,
    insecure: bool,
) -> Launcher:
    """Create a launcher, the plugin that starts a job's agents on other hosts. Raises ConfigurationError.

    The callback `addresses` returns the coordinator addresses to which new agents connect.

    The job's secret environment variables are copied from this process to the agents, and unset ones are skipped. So a
    caller that will start agents must make sure that all of them are set.
    """
    cluster = spec.cluster
    assert cluster is not None
    known_secrets.declare(spec.secrets)
    try:
        variables = job_variables.values_of(spec)
    except known_secrets.MissingSecret:  # this caller starts no agents
        variables = {}
    command = AgentCommand(
        spec.name,
        cluster.agent_python or cluster.python,
        ("--join", ",".join(addresses()), *(["--insecure"] if insecure else [])),
        cluster.directory,
        folder / TOKEN,
        folder / OUTPUTS,
        {**environment, **variables, SUBMITTED_FROM: cluster.folder},
        grace_s=cluster.grace_s,
        spares=cluster.spares,
        job_folder=Path(cluster.folder),
        sends_script=bool(cluster.code),
        coordinators=addresses,
        procs_per_worker=spec.procs_per_worker,
        prefix=prefix_relay.around(cluster.agent_prefix),
        is_python_chosen=bool(cluster.agent_python),
        threads=spec.threads,
        secret_names=known_secrets.current().holders,
    ).with_variables(",".join(spec.secrets), os.environ)
    return plugins.installed().make_launcher(cluster.backend, cluster.target, cluster.options, command)


def dead_agents(launcher: Launcher) -> Callable[[str], bool]:
    """Query the launcher, and return a function that tests whether the agent with a given name has certainly exited."""
    listed = launcher.agents()
    return lambda name: name not in listed and launcher.is_dead(name)


def reaches(launcher: Launcher, hosts: Collection[str]) -> bool:
    """Return whether `launcher`, the plugin that starts agents, can reach the job's `hosts` from this host.

    A launcher that lists an agent, or knows that one of the hosts is dead, evidently has contact. If it does neither,
    this host is probably cut off from the network. The result is always True if `hosts` is empty.
    """
    try:
        return not hosts or bool(launcher.agents()) or any(map(launcher.is_dead, hosts))
    except OSError, OrchError:
        return False
