"""The start of a job for which the user runs one command on each host, as with torchrun's `--rdzv-endpoint`.

This file maps torchrun's flags to a `PeerHost`, which founds or joins the job.
"""

import contextlib
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from orch_core.contracts.address import host_of, split
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_core.network import links
from orch_core.network.hosts import own_address
from orch_runtime.api.cli import TOKEN, RunOptions, token
from orch_runtime.api.cluster import PeerHost
from orch_torchrun.settings import MODE, settings_of


@dataclass(frozen=True, slots=True)
class Meeting:
    """The flags that say where and how the commands of one job meet."""

    endpoint: str
    founds: bool | None  # whether this command founds the job; None: if it is the first on the endpoint's host
    secret: str
    insecure: bool
    local_address: str | None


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
    spec = options.spec(options.job or f"torchrun-{split(meeting.endpoint)[1]}")
    settings = settings_of(spec)
    with contextlib.ExitStack() as stack:
        has_endpoint = _claim_endpoint(meeting, stack)
        host = PeerHost(spec, settings.processes, meeting.endpoint, has_endpoint, meeting.secret, meeting.insecure)
        address = partial(_own_address, meeting, has_endpoint=has_endpoint)
        return host.run(options, settings.join_timeout_s or 0.0, partial(_check_fit, own=spec), address)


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


def _own_address(meeting: Meeting, *, has_endpoint: bool) -> str:
    if meeting.local_address:
        return meeting.local_address
    try:
        return host_of(meeting.endpoint) if has_endpoint else own_address(*split(meeting.endpoint))
    except OSError as error:
        raise ConfigurationError(f"there is no route to {meeting.endpoint}: give --local-addr") from error


def _check_fit(running: JobSpec, own: JobSpec) -> None:
    if (running.mode, running.name) != (MODE, own.name):
        raise ConfigurationError(
            f"the job {running.name!r} uses this endpoint, but this command is for {own.name!r}: give all hosts the "
            "same --rdzv-id, and each job its own port"
        )
    theirs, ours = settings_of(running), settings_of(own)
    if (theirs.min_hosts, theirs.max_hosts) != (ours.min_hosts, ours.max_hosts):
        raise ConfigurationError(f"the job has --nnodes {theirs.min_hosts}:{theirs.max_hosts}: give the same here")
    if (theirs.node_rank is None) != (ours.node_rank is None):
        raise ConfigurationError("the job has another --rdzv-backend: give all hosts the same")
