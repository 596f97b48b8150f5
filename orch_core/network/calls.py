"""Factories for gRPC channels and servers. This module loads grpc, so import it only where gRPC is used."""

from collections.abc import Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from orch_core import network
from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import WORKERS_LIMIT
from orch_core.network import round_trips
from orch_core.network.certificate_authority import NAME, identity
from orch_core.network.hosts import leaves_host
from orch_core.timeouts import slack_s

KEEPALIVE_MS = 2_000  # a dead host is noticed within two such intervals; gRPC also uses it as TCP_USER_TIMEOUT
CONNECT_MS = 1_000  # with gRPC's default of 20 s, TCP's back-off would cost 3 s or more after a partition heals
CALLS_LIMIT = 4 * WORKERS_LIMIT  # concurrent calls per server: one per worker and agent, and another for reconnecting

_Options = Sequence[tuple[str, Any]]
_BOTH: _Options = [
    ("grpc.max_send_message_length", codec.MESSAGE_LIMIT),
    ("grpc.max_receive_message_length", codec.MESSAGE_LIMIT),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.max_pings_without_data", 0),
]
_CLIENT: _Options = [
    *_BOTH,
    ("grpc.enable_retries", 0),  # the callers retry
    ("grpc.use_local_subchannel_pool", 1),  # a new channel is a new connection without an inherited back-off
    ("grpc.ssl_target_name_override", NAME),
]
_SERVER: _Options = [
    *_BOTH,
    ("grpc.keepalive_timeout_ms", KEEPALIVE_MS),
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.server.max_pending_requests", CALLS_LIMIT),  # all clients call a new leader at once
    ("grpc.server.max_pending_requests_hard_limit", CALLS_LIMIT),
]


def channel(address: str, token: str) -> grpc.Channel:
    """Return a blocking gRPC channel to ``host:port``, which connects on first use.

    It uses TLS, also on loopback, and sends no call before the server has proved that it has the job's `token`.
    Its timeouts suit the host's distance if `links.measure` has been called for `address`.
    """
    return grpc.secure_channel(address, _credentials(token), options=_client_options(address))


def aio_channel(address: str, token: str) -> grpc.aio.Channel:
    """Return an asyncio gRPC channel to ``host:port``, which uses TLS with certificates derived from `token`."""
    return grpc.aio.secure_channel(address, _credentials(token), options=_client_options(address))


def is_wrong_token_error(error: grpc.RpcError) -> bool:
    """Return whether a call has failed because the server's certificate is not derived from the caller's token."""
    return "CERTIFICATE_VERIFY_FAILED" in str(error)


def _credentials(token: str) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(*identity(token))


def _client_options(address: str) -> _Options:
    slack_ms = round(1000 * slack_s(round_trips.known_s(address)))
    return [
        *_CLIENT,
        ("grpc.keepalive_timeout_ms", KEEPALIVE_MS + slack_ms),
        ("grpc.min_reconnect_backoff_ms", CONNECT_MS + slack_ms),  # the timeout for TCP, TLS and HTTP/2 together
        *_proxy_options(),
    ]


def _proxy_options() -> _Options:
    """Return channel options that select orch's proxy or none.

    By default gRPC sends even loopback through $http_proxy.
    """
    if address := network.proxy():
        return [("grpc.http_proxy", f"http://{address}")]
    return [("grpc.enable_http_proxy", 0)]


async def serve(
    address: str,
    add_services: Callable[[grpc.aio.Server], object],
    token: str = "",
    *,
    reserved: bool = False,
    host: str = "",
    spares_loopback: bool = True,
) -> tuple[grpc.aio.Server, int]:
    """Start a gRPC server and return it with its port.

    Args:
        address: The ``host:port`` to listen on. Port 0 selects a free port.
        add_services: A function that registers the services with the server.
        token: The job's token. If it is given, clients must use TLS with a certificate of the job.
        reserved: Whether the parent process holds the port with a socket from `links.reserve`.
        host: An additional host name or IP address for the server's certificate, for clients that verify the name.
        spares_loopback: Whether to serve without TLS, even with a `token`, if `address` is a loopback address.

    Returns:
        The running server, and the port on which it listens.

    Raises:
        ConfigurationError: If the port is in use.
    """
    options = [*_SERVER, ("grpc.so_reuseport", int(reserved))]
    server = grpc.aio.server(options=options, maximum_concurrent_rpcs=CALLS_LIMIT)
    add_services(server)
    try:
        if token and (leaves_host(address) or not spares_loopback):
            authority, key, certificate = identity(token, host)
            credentials = grpc.ssl_server_credentials([(key, certificate)], authority, require_client_auth=True)
            port = server.add_secure_port(address, credentials)
        else:
            port = server.add_insecure_port(address)
    except RuntimeError as error:
        raise ConfigurationError(f"cannot listen on {address}: another program uses the port") from error
    await server.start()
    return server, port
