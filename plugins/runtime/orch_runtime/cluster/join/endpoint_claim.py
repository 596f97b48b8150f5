"""The election of the command that listens at the endpoint of a job with one command on each host."""

import socket
from dataclasses import dataclass

from orch_core.contracts.address import joined, split
from orch_core.contracts.errors import ConfigurationError
from orch_core.network import links
from orch_core.network.hosts import endpoints


@dataclass(frozen=True, slots=True)
class EndpointClaim:
    """A command's right to listen at the endpoint, which lasts until `lock` is closed."""

    lock: socket.socket
    is_forwarded: bool = False  # the endpoint is no address of this host, which listens on all of its addresses instead


def is_known(endpoint: str) -> bool:
    """Return whether the endpoint's name resolves. That of a new pod appears some seconds after the pod has started."""
    try:
        endpoints(*split(endpoint))
    except ConfigurationError:
        return False
    return True


def claim(endpoint: str, *, must: bool) -> EndpointClaim | None:
    """Claim the endpoint if it is on this host and free, and otherwise return None.

    With `must`, an endpoint elsewhere is taken to lead here, as a Service or a forwarded port does. Raises
    ConfigurationError if its name is unknown, or if another command has claimed what this one `must` have.
    """
    if (lock := links.claim(endpoint)) is not None:
        return EndpointClaim(lock)
    if not must:
        return None
    if (lock := links.claim(on_all_addresses(endpoint))) is None:
        raise ConfigurationError(
            f"this command is the job's first host, but another command on this host uses the port of {endpoint}: "
            "give each command its own --node-rank, and each job its own port"
        )
    return EndpointClaim(lock, is_forwarded=True)


def on_all_addresses(address: str) -> str:
    """Return the wildcard address with the port and the family of `address`."""
    host, port = split(address)
    return joined("0.0.0.0" if endpoints(host, port)[0].family == socket.AF_INET else "::", port)
