"""Fixtures for S3-compatible servers on loopback, and the environment variables that point clients at them."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import localbucket
import pytest

from orch_checkpoint_obstore.clouds import CLOUDS
from orch_checkpoint_obstore.credentials import VARIABLES

Serve = Callable[[type[BaseHTTPRequestHandler]], str]


class Bucket(localbucket.S3Handler):
    """An S3 handler for one bucket in a folder, which keeps the object metadata that localbucket drops.

    The handler also serves Google Cloud Storage clients, whose precondition header has another name.
    """

    disable_nagle_algorithm = True  # it answers in two packets, and the second one would wait for 40 ms
    metadata: dict[str, str]

    def do_PUT(self) -> None:
        if self.headers.get("x-goog-if-generation-match") == "0":
            self.headers["If-None-Match"] = "*"
        super().do_PUT()

    def send_response(self, code: int, message: str | None = None) -> None:
        super().send_response(self.heard(code), message)
        nonce = self.headers.get("x-amz-meta-orchnonce") or self.headers.get("x-goog-meta-orchnonce") or ""
        path, _, query = self.path.partition("?")
        match self.command, query.partition("=")[0]:
            case "POST", "uploads" if code == 200:
                self.metadata[f"{path}?"] = nonce  # until the upload is complete
            case "POST", "uploadId" if code == 200:
                self.metadata[path] = self.metadata.pop(f"{path}?", "")
            case "PUT", "" if code == 200:
                self.metadata[path] = nonce
            case "GET", "" if code == 200 and self.metadata.get(path):
                self.send_header("x-amz-meta-orchnonce", self.metadata[path])
                self.send_header("x-goog-meta-orchnonce", self.metadata[path])

    def heard(self, code: int) -> int:
        """Return the status code to send. Faulty test servers override this to misreport the outcome."""
        return code

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    """An HTTP server that, when it closes, also ends the connections that clients keep alive."""

    def __init__(self, handler: type[BaseHTTPRequestHandler]) -> None:
        self._connections: list[socket.socket] = []
        super().__init__(("127.0.0.1", 0), handler)

    def get_request(self) -> tuple[socket.socket, object]:
        connection, address = super().get_request()
        self._connections.append(connection)
        return connection, address

    def server_close(self) -> None:
        for connection in self._connections:
            with contextlib.suppress(OSError):  # it is closed already
                connection.shutdown(socket.SHUT_RDWR)
        super().server_close()


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Provide a function that serves a handler on a free port until the test ends, and returns the URL."""
    servers = []

    def start(handler: type[BaseHTTPRequestHandler]) -> str:
        server = Server(handler)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        servers.append((server, thread))
        return f"http://127.0.0.1:{server.server_port}"

    yield start
    for server, thread in servers:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture
def bucket(tmp_path: Path) -> type[Bucket]:
    """Provide the handler class of an empty bucket named `bucket`."""
    (tmp_path / "server" / "bucket").mkdir(parents=True)
    return type("EmptyBucket", (Bucket,), {"data_root": tmp_path / "server", "metadata": {}})


def variables(endpoint: str) -> Mapping[str, str]:
    """Return a complete client environment for `endpoint`, so that the library looks for nothing elsewhere."""
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "someone",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "GOOGLE_BASE_URL": endpoint,
        "GOOGLE_BEARER_TOKEN": "secret",
        "NO_PROXY": "127.0.0.1",
    }


@pytest.fixture(autouse=True)
def _clean(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Hide the developer's own cloud credentials and endpoints from the tests."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for scheme, cloud in CLOUDS.items():
        for name in (*VARIABLES[scheme], *cloud.endpoints):
            monkeypatch.delenv(name, raising=False)


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Provide a function that points `s3://` and `gs://` URLs at a given server."""

    def lead(endpoint: str) -> None:
        for name, value in variables(endpoint).items():
            monkeypatch.setenv(name, value)

    return lead
