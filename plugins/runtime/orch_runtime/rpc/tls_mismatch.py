"""Detection of a job that was started with `--insecure` on only some of its hosts.

Some workers would then encrypt their links and others would not, so they would seem unreachable to each other. To
prevent this, each call to a coordinator states whether the caller's links are encrypted. A coordinator with the
opposite setting refuses the call, and prints a warning. A process that finds no leader checks whether it is being
refused for this reason, and exits if so.
"""

import asyncio
from collections.abc import Sequence

import grpc

from orch_core.contracts.errors import ConfigurationError
from orch_core.network import round_trips
from orch_core.network.calls import aio_channel
from orch_core.network.hosts import leaves_host
from orch_core.timeouts import slack_s
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

PROBE_S = 1.0


async def check_tls_mode(addresses: Sequence[str], token: str, tls_token: str, who: str) -> None:
    """Raise ConfigurationError if a coordinator at one of `addresses` disagrees with this process about encryption.

    Coordinators that do not answer are ignored. `who` names this process in the coordinator's warning.
    """
    for problem in await asyncio.gather(*(_probe(address, token, tls_token, who) for address in addresses)):
        if problem:
            raise ConfigurationError(problem)


def difference(*, insecure: bool) -> str:
    """Return the error text for a peer whose `--insecure` setting differs from this process's.

    `insecure` is the peer's setting. The caller puts the peer's name before the text.
    """
    theirs, ours = ("with", "without") if insecure else ("without", "with")
    return f"was started {theirs} --insecure, and this one {ours} it: give it on all hosts of a job, or on none"


async def _probe(address: str, token: str, tls_token: str, who: str) -> str:
    """Return an error message if the coordinator at `address` disagrees with this process about TLS, or else ""."""
    metadata = (*wire.metadata(token, who, wire.link_mode(address, tls_token)), (wire.PROBE_KEY, "yes"))
    timeout_s = PROBE_S + slack_s(round_trips.known_s(address))  # the stream to the leader measures it
    try:
        async with aio_channel(address, token) as channel:
            stub = control_pb2_grpc.CoordinatorStub(channel)
            await stub.Inspect(pb.InspectRequest(version=wire.VERSION), metadata=metadata, timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
            if not leaves_host(address):
                return f"{address} is for other hosts, too: use the address that is in its --replica"
            return f"the coordinator at {address} {difference(insecure=bool(tls_token))}"
    return ""
