"""The start of a job for which the user runs one command on each host, as with torchrun's `--rdzv-endpoint`.

The command on the endpoint's host founds the job: its coordinator listens at the endpoint. The other commands join as
`orch agent` would. From then on no host is special, because the leader places coordinators on up to three of them.
"""

import asyncio
import contextlib
import glob
import os
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path

import click

from orch_core.contracts.address import host_of, split
from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId, CoordinatorId
from orch_core.contracts.job import ClusterSpec, JobFile, JobSpec
from orch_core.contracts.launch import Launcher
from orch_core.contracts.status import Offer
from orch_core.network import links
from orch_core.network.hosts import own_address
from orch_runtime.api.cli import (
    RECEIVER,
    TOKEN,
    RunOptions,
    check_addresses,
    folder,
    log_to,
    resume_command,
    run_agent,
    saved_states,
    show_dashboard,
    token,
    visible_processes,
)
from orch_runtime.api.rules import initial_cluster_state
from orch_torchrun.cli.job_search import find_job
from orch_torchrun.settings import settings_of

FOUNDER = CoordinatorId("c0")
REJOIN_S = 5.0  # how long the endpoint's host looks for a job that has continued without it


@dataclass(frozen=True, slots=True)
class Meeting:
    """The flags that say where and how the commands of one job meet."""

    endpoint: str
    founds: bool | None  # whether this command founds the job; None: if it is the first on the endpoint's host
    secret: str
    insecure: bool
    local_address: str | None

    @property
    def tls_token(self) -> str:
        """The secret from which TLS certificates are derived, or "" with `--insecure`."""
        return "" if self.insecure else self.secret


def read_token(file: Path | None) -> str:
    """Return the job's token. Raises ConfigurationError, which says how to make one."""
    if (file is None and not os.environ.get(TOKEN)) or (file is not None and not file.exists()):
        raise ConfigurationError(
            "the hosts of a job need a shared secret, so that nobody else can join it: create one with "
            f"`python -c 'import secrets; print(secrets.token_hex(16))' > {file or 'token.txt'}`, and give every "
            f"host that file with --token-file, or its content as {TOKEN}"
        )
    return token(file, make=False)


def execute(options: RunOptions, meeting: Meeting) -> int:
    """Found or join the job, run this host's agent until the job ends or the host leaves, and return the exit code."""
    visible_processes()
    check_addresses([meeting.endpoint], meeting.secret, insecure=meeting.insecure)
    spec = options.spec(options.job or f"torchrun-{split(meeting.endpoint)[1]}")
    with contextlib.ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())  # a single loop, because gRPC may call back into a closed one
        is_founder = _claim_endpoint(meeting, stack)
        earlier, follows = _earlier_jobs(spec.name, meeting.endpoint)
        found = None
        if not is_founder:
            click.echo(f"orch: asking {meeting.endpoint} for the job", err=True)
            patience_s = settings_of(spec).join_timeout_s or 0.0
            found = runner.run(
                find_job([meeting.endpoint, *earlier], meeting.secret, meeting.tls_token, spec, patience_s)
            )
            if found is None:
                raise ConfigurationError(
                    f"no job was found at {meeting.endpoint} within {patience_s:g} s: check that the command runs on "
                    "that host, with the same token"
                )
        elif earlier:
            found = runner.run(find_job(earlier, meeting.secret, meeting.tls_token, spec, REJOIN_S))
        claimed, name = _claim_folder(spec)
        stack.callback(claimed.close)
        stack.enter_context(log_to(claimed.path / "agent.log"))
        return _run(options, meeting, _LocalHost(claimed, name, spec, is_founder, follows), found, stack, runner)


@dataclass(frozen=True, slots=True)
class _LocalHost:
    folder: folder.JobFolder
    name: str  # of this host
    spec: JobSpec  # as this host's command line gives it
    has_endpoint: bool
    follows: float  # see `ClusterSpec.follows`


def _run(
    options: RunOptions,
    meeting: Meeting,
    local: _LocalHost,
    found: ClusterState | None,
    stack: contextlib.ExitStack,
    runner: asyncio.Runner,
) -> int:
    from orch_runtime.api.agent import Duties, JoinedAgent, Part, send_to_dashboard

    claimed, agent = local.folder, AgentId(f"{local.name}-{local.folder.identity()}")
    address = meeting.local_address or (host_of(meeting.endpoint) if local.has_endpoint else _own_address(meeting))
    ports = claimed.reserve_ports(address)
    if local.has_endpoint:
        claimed.reserve([meeting.endpoint])
        ports = meeting.endpoint, ports[1]
    state = found or _first_state(local, options.coordinators, Replica(FOUNDER, agent, local.name, *ports))
    job = _description(local.spec, meeting, state, founds=found is None)
    claimed.write(job)
    words: Sequence[str] = ()
    if found is None:
        shown = stack.enter_context(show_dashboard(options, claimed, job, address))
        words = [*shown.words, f"the other hosts join at {meeting.endpoint}"]
        if shown.receiver_for_hosts:
            state = replace(state, dashboard=DashboardPlacement(agent, shown.receiver_for_hosts))
    elif state.dashboard is not None:
        os.environ[RECEIVER] = state.dashboard.receiver
        send_to_dashboard(claimed.path, meeting.secret)
    offer = Offer(settings_of(job.spec).processes)
    part = Part(agent, local.name, offer, address, state, exports=None if state.dashboard is None else False)
    make_agent = partial(JoinedAgent, duties=Duties(ports, _no_launcher), is_launched=False)
    return run_agent(claimed, job, options.summary, words, part=part, make_agent=make_agent, run=runner.run)


def _claim_endpoint(meeting: Meeting, stack: contextlib.ExitStack) -> bool:
    """Return whether this command owns the endpoint. Raises ConfigurationError if it should, but cannot."""
    lock = None
    with contextlib.suppress(ConfigurationError):  # the name of a host that is still starting may be unknown
        lock = None if meeting.founds is False else links.claim(meeting.endpoint)
    if lock is not None:
        stack.enter_context(lock)
    elif meeting.founds:
        raise ConfigurationError(
            f"this command is the job's first host, but {meeting.endpoint} is not an address of this host, or another "
            "command uses it: give each host its own --node-rank, and each job its own port"
        )
    return lock is not None


def _earlier_jobs(job: str, endpoint: str) -> tuple[list[str], float]:
    """Read the visible folders of jobs with this name.

    Returns the coordinators of unfinished jobs, other than the endpoint, and the start time of the newest job that has
    ended, or 0.
    """
    found: list[str] = []
    ended = 0.0
    for path in folder.home().glob(f"{glob.escape(job)}@*"):
        with contextlib.suppress(ConfigurationError):
            described = folder.read_description(path)
            saved = None if described.spec.cluster is None else saved_states.newest(path, described)
            if saved is None or not saved.status.final:
                found += [one.address for one in described.coordinators]
            else:
                ended = max(ended, saved.started_at)
    return sorted({*found} - {endpoint}), ended


def _claim_folder(spec: JobSpec) -> tuple[folder.JobFolder, str]:
    """Lock this host's folder, and return it with the host's name. Further commands on one machine get a number."""
    for number in count(1):
        name = socket.gethostname() + ("" if number == 1 else f"-{number}")
        try:
            return folder.claim_part(folder.home(), spec.name, name), name
        except ConfigurationError as error:
            if not isinstance(error.__cause__, folder.InUse):
                raise
    raise AssertionError("count() does not end")


def _own_address(meeting: Meeting) -> str:
    try:
        return own_address(*split(meeting.endpoint))
    except OSError as error:
        raise ConfigurationError(f"there is no route to {meeting.endpoint}: give --local-addr") from error


def _first_state(local: _LocalHost, coordinators: int, founder: Replica) -> ClusterState:
    processes, path = settings_of(local.spec).processes, str(local.folder.path)
    cluster = ClusterSpec("", per_host=processes, coordinators=coordinators, folder=path, follows=local.follows)
    first = initial_cluster_state(replace(local.spec, cluster=cluster), time.time())
    return replace(first, coordinators=(founder,), coordinators_total=1, manager=None)


def _description(spec: JobSpec, meeting: Meeting, state: ClusterState, *, founds: bool) -> JobFile:
    """Return this host's job.json. As under torchrun, each host runs the script and flags of its own command."""
    of_job = state.job
    spec = replace(spec, cluster=of_job.cluster, consensus=of_job.consensus, step_timeout_s=of_job.step_timeout_s)
    job = JobFile(
        spec.name,
        os.getpid(),
        (),
        meeting.secret,
        spec,
        state.started_at,
        meeting.insecure,
        resume_command.as_typed(),
        os.getcwd(),
        founder=FOUNDER if founds else "",
    )
    return saved_states.moved(job, state.coordinators, state.revision)


def _no_launcher() -> Launcher:
    raise ConfigurationError("the hosts of this job are started by hand")
