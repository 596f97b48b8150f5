"""Tests that only `orch_core.network` opens connections, because any other connection would lack credentials."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = [path for folder in (ROOT / "orch_core", *ROOT.glob("plugins/*/orch_*")) for path in folder.rglob("*.py")]
EXCEPTIONS = {  # these files open no connection between a job's hosts
    "plugins/dashboard_panel/orch_dashboard_panel/notify.py": {"build_opener"},  # the web hooks that a user names
    # the dashboard's own Panel server, through a Unix socket in a private folder
    "plugins/dashboard_panel/orch_dashboard_panel/pages_proxy.py": {"open_unix_connection"},
    "plugins/dashboard_panel/orch_dashboard_panel/pages/reader.py": {"open_unix_connection"},
    # the next dashboard on the same port, through a Unix socket that checks the user and carries no data
    "plugins/dashboard_panel/orch_dashboard_panel/lingering.py": {"bind", "socket"},
    "plugins/launch_ray/orch_launch_ray/helper_client.py": {"create_connection"},  # probes the user's Ray cluster
    "plugins/launch_slurm/orch_launch_slurm/placement.py": {"create_connection"},  # probes the user's Slurm nodes
    "plugins/check/orch_check/sandbox/overlay.py": {"socket"},  # brings up the loopback interface of a sandbox
    "plugins/runtime/orch_runtime/worker/internals/split_by_rank.py": {"bind"},  # inspect.Signature.bind
    "plugins/integration_lightning/orch_integration_lightning/log_replay.py": {"bind"},  # inspect.Signature.bind
    "plugins/adapters/orch_adapters/main_worker/statements.py": {"bind"},  # inspect.Signature.bind
    "plugins/adapters/orch_adapters/job_setup/mlflow_runs.py": {"bind"},  # inspect.Signature.bind
    # the processes of one worker, through a Unix socket that checks the user, and PyTorch's store on loopback
    "plugins/runtime/orch_runtime/local/local_ranks.py": {"create_server", "socket"},
    "plugins/runtime/orch_runtime/worker/sharded/local_mesh.py": {"create_server"},
    "plugins/testing/orch_testing/netns.py": {"socket"},  # asks the kernel for its interfaces
    "plugins/runtime/orch_runtime/local/network_interfaces.py": {"socket"},  # does the same
    # tunes a link that orch_core.network has opened, for the data plane's pattern of traffic
    "plugins/runtime/orch_runtime/dataplane/wire/congestion_control.py": {"setsockopt"},
}
OPENS = {
    *("create_connection", "open_connection", "open_unix_connection", "sock_connect", "connect_ex"),
    *("create_server", "start_server", "sock_accept", "bind", "create_datagram_endpoint"),
    *("insecure_channel", "secure_channel", "add_insecure_port", "add_secure_port"),
    *("urlopen", "build_opener", "HTTPConnection", "HTTPSConnection", "HTTPServer", "ThreadingHTTPServer"),
    *("getaddrinfo", "gethostbyname", "setsockopt"),
}
MODULES = {"asyncio", "grpc", "grpc.aio", "http.client", "http.server", "socket", "urllib.request"}


def opened(source: str) -> Iterator[str]:
    """Yield the names in `source` that open a connection. Wrapping an existing descriptor does not count."""
    if not any(name in source for name in (*OPENS, "socket")):  # parsing every file would take seconds
        return
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(attr=name) if name in OPENS:
                yield name
            case ast.ImportFrom(module=module, names=names) if module in MODULES:
                yield from (alias.name for alias in names if alias.name in OPENS)
            case ast.Call(func=ast.Name(id="socket") | ast.Attribute(attr="socket"), keywords=given):
                if not any(keyword.arg == "fileno" for keyword in given):
                    yield "socket"


def test_only_the_network_package_opens_connections():
    found = {str(path.relative_to(ROOT)): set(opened(path.read_text())) for path in SOURCES}
    elsewhere = {path: ways for path, ways in found.items() if ways and not path.startswith("orch_core/network/")}
    assert elsewhere == EXCEPTIONS, "use orch_core.network"


@pytest.mark.parametrize(
    "source",
    [
        "socket.create_connection((host, port))",
        "sock = socket.socket(); sock.connect(where)",
        "from socket import socket; sock = socket()",
        "await loop.sock_connect(sock, where)",
        "from asyncio import open_connection",
        "listener.bind(where)",
        "grpc.aio.insecure_channel(address)",
        "server.add_insecure_port(address)",
    ],
)
def test_the_scan_for_code_that_opens_connections_detects_each_known_kind_of_socket_call(source):
    assert list(opened(source))
