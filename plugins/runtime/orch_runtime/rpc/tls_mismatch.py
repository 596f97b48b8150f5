"""Detection of a job that was started with `--insecure` on only some of its hosts.

One side encrypts its connections and the other does not, so each looks absent to the other. A process that starts later
therefore probes whether the coordinators expect TLS, and exits if that differs from its own setting. Before it exits,
it calls the coordinator in the way that it expects, so that the coordinator reports the mismatch in its terminal, too.
"""

import asyncio
import logging
from collections.abc import Sequence

import grpc

from orch_core.contracts.errors import ConfigurationError
from orch_core.network.calls import aio_channel, is_encrypted
from orch_core.network.hosts import leaves_host
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

NOTIFY_S = 1.0

logger = logging.getLogger(__name__)


async def check_tls_mode(addresses: Sequence[str], token: str, tls_token: str, who: str) -> None:
    """Raise ConfigurationError if a coordinator at one of `addresses` disagrees with this process about encryption.

    Coordinators that do not answer are ignored. `who` names this process in the coordinator's warning.
    """
    found = await asyncio.gather(*map(is_encrypted, addresses))
    for address, encrypted in zip(addresses, found, strict=True):
        encrypts = bool(tls_token) and leaves_host(address)
        if encrypted is None or encrypted == encrypts:
            continue
        if not leaves_host(address):
            raise ConfigurationError(f"{address} is for other hosts, too: use the address that is in its --replica")
        await _notify(address, token if encrypted else "", who)
        raise ConfigurationError(f"the coordinator at {address} {difference(insecure=not encrypted)}")


def difference(*, insecure: bool) -> str:
    """Return the mismatch message that follows the peer's name. `insecure` is the peer's setting."""
    theirs, ours = ("with", "without") if insecure else ("without", "with")
    return f"was started {theirs} --insecure, and this one {ours} it: give it on all hosts of a job, or on none"


async def _notify(address: str, tls_token: str, who: str) -> None:
    """Notify the coordinator at `address` of the mismatch, without sending the token, which could be overheard."""
    try:
        async with aio_channel(address, tls_token) as channel:
            metadata = (*wire.metadata("", who), (wire.MISFIT_KEY, "yes"))
            stub = control_pb2_grpc.CoordinatorStub(channel)
            await stub.Inspect(pb.InspectRequest(version=wire.VERSION), metadata=metadata, timeout=NOTIFY_S)
    except (grpc.RpcError, ConfigurationError) as error:  # without a token, the call is always refused
        logger.debug("event=misfit-told address=%s answer=%r", address, str(error))
