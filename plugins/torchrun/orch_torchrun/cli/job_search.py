"""The search of a host's command for the job that it should join."""

import asyncio
import socket
from collections.abc import Sequence

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_torchrun.settings import MODE, settings_of

LOOK_S = 1.0  # while no leader answers, how often to check whether it disagrees about --insecure


async def find_job(
    addresses: Sequence[str], secret: str, tls_token: str, spec: JobSpec, patience_s: float
) -> ClusterState | None:
    """Return the cluster state of the job whose leader answers at one of the addresses, or None after `patience_s`.

    Raises ConfigurationError if that is not the job which `spec` describes.
    """
    from orch_runtime.api.connections import check_tls_mode

    search = asyncio.ensure_future(_first_open_state(addresses, secret, tls_token))
    try:
        async with asyncio.timeout(patience_s):
            while not (await asyncio.wait([search], timeout=LOOK_S))[0]:
                await check_tls_mode(addresses, secret, tls_token, socket.gethostname())
    except TimeoutError:
        return None
    finally:
        search.cancel()
        await asyncio.wait([search])
    _check_fit(search.result().job, spec)
    return search.result()


async def _first_open_state(addresses: Sequence[str], secret: str, tls_token: str) -> ClusterState:
    """Wait for a job that is not ending. In a script with several commands, the previous job may still answer."""
    from orch_runtime.api.connections import LeaderStream

    while True:
        async with LeaderStream(addresses, secret, socket.gethostname(), tls_token) as stream:
            async for update in stream.updates():
                if update.cluster_state is not None:
                    if not (state := codec.decode(ClusterState, update.cluster_state)).is_ending:
                        return state
                    break
        await asyncio.sleep(LOOK_S)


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
