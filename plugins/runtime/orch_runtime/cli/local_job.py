"""Helpers that let `orch coordinator`, `orch worker` and `orch dashboard` find each other on one machine.

The user need not give these commands any addresses. The code calls this usage the *short form*. The coordinator chooses
loopback ports and an access token, and writes them to ``job.json`` in its folder. The other commands read that file,
which is private to the user who started the coordinator.
"""

import contextlib
import os
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import CoordinatorAddress, JobFile
from orch_runtime.agent import folder
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.output import resume_command

COORDINATOR = folder.SOLE_COORDINATOR
PATIENCE_S = 600.0  # how long a worker waits for its coordinator to start
POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Identity:
    """The name, coordinator addresses and access token of a job that is started with `orch coordinator`."""

    name: str
    replicas: tuple[CoordinatorAddress, ...]
    token: str


@contextlib.contextmanager
def identity(root: Path, options: RunOptions, token: str, *, resumes: bool) -> Iterator[Identity]:
    """Choose the job name, ports and access token for an `orch coordinator` whose job runs on one machine.

    New ports stay reserved during the `with` block. A coordinator that restarts while its workers are still running
    reuses its previous values, so that the workers can reconnect. If `token` is empty, a random token is generated.
    """
    from orch_core.network import links

    name = options.job
    for path, job in _coordinator_folders(root):
        if not job.is_short_form or options.job not in (None, job.job):
            continue
        is_same_command = job.again == resume_command.resumed("coordinator", options, job.job)
        if (options.job or is_same_command) and not folder.is_living(path) and folder.living_agents(root, job.job):
            yield Identity(job.job, job.coordinators, job.token)
            return
        if resumes and name is None and job.spec.script == options.asked.script:
            name = job.job
    any_port = joined(folder.HOST, 0)
    with links.reserve(any_port) as for_clients, links.reserve(any_port) as for_peers:
        replica = CoordinatorAddress(COORDINATOR, joined(*for_clients.getsockname()), joined(*for_peers.getsockname()))
        name = name or folder.generate_job_name(options.asked.script)
        yield Identity(name, (replica,), token or secrets.token_hex(16))


def await_coordinator(root: Path, name: str | None) -> Path:
    """Wait for a running `orch coordinator` of the job `name`, or of any job, and return its folder.

    Raises ConfigurationError if several jobs qualify, or if none does within PATIENCE_S.
    """
    deadline = time.monotonic() + PATIENCE_S
    command = f"`orch coordinator{f' --job {name}' if name else ''} SCRIPT`"
    has_explained = False
    while time.monotonic() < deadline:
        running = {
            job.job: path
            for path, job in _coordinator_folders(root)
            if name in (None, job.job) and folder.is_living(path) and _is_listening(job)
        }
        folder.refuse_several(list(running))
        if running:
            return running.popitem()[1]
        if not has_explained:
            has_explained = True
            print_notice(f"waiting for {command} in {os.getcwd()}; for one on another host, give --join")
            if others := [path.name for path in folder.living(root) if "@" not in path.name]:
                print_notice(f"job {others[0]} starts its own workers: enlarge it with orch scale")
        time.sleep(POLL_S)
    raise ConfigurationError(f"no coordinator has started in {root}: run {command} first, or give --join HOST:PORT")


def dashboard_folder(root: Path, name: str | None) -> Path:
    """Return the folder in which `orch dashboard` keeps its files for the job `name`.

    If `name` is None, a job is chosen automatically. That choice is refused as ambiguous when a single-machine job
    started with `orch coordinator` is running beside another job. Raises ConfigurationError in that case, and also when
    no job exists.
    """
    running = folder.living(root)
    if name is None and any(map(folder.coordinator_of, running)):
        folder.refuse_several([folder.job_of(path) for path in running])
    path = folder.to_show(root, name)
    return folder.coordinator_of(path) or path


def _coordinator_folders(root: Path) -> list[tuple[Path, JobFile]]:
    """Return the folder and parsed `job.json` of each coordinator started with `orch coordinator`, newest first."""
    found = []
    for path in folder.newest_first(root):
        with contextlib.suppress(ConfigurationError):
            if "@" in path.name and not (job := folder.read_description(path)).agent_pid:
                found.append((path, job))
    return found


def _is_listening(job: JobFile) -> bool:
    """Return whether any of a job's coordinators accepts connections.

    Until one does, the `job.json` from which `job` was read may be left over from an earlier run.
    """
    from orch_core.network import links

    for coordinator in job.coordinators:
        with contextlib.suppress(OSError, ConfigurationError), links.dial_blocking(coordinator.address, 1.0):
            return True
    return False
