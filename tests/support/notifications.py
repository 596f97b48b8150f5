"""A receiver for the messages of `--notify`, and a script whose stall, failure and end a test controls."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from orch_testing.netns import Host

SECRET = "s3cr3t" * 2  # an expression, because this file is among the code that jobs store
SCRIPT = Path(__file__).parents[1] / "scripts/stalls_on_request.py"
DIRECT = {"no_proxy": "*"}  # variables with which messages go straight to the receiver


class Receiver:
    """The messages that have arrived at `url`, each with `title`, `message`, `type` and its `sender`'s address."""

    def __init__(self) -> None:
        self.url = ""
        self.code: int | None = 200  # of the answers; None: there are none
        self.messages: list[dict[str, str]] = []

    @property
    def subjects(self) -> list[str]:
        """The last word of each title, such as "finished"."""
        return [message["title"].split()[-1] for message in self.messages]


@contextmanager
def receiving(host: Host | None = None) -> Iterator[Receiver]:
    """Run a receiver on a free port of loopback, or of a test host."""
    receiver, closing, address = Receiver(), threading.Event(), "127.0.0.1" if host is None else host.address

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            receiver.messages.append(body | {"sender": self.client_address[0]})
            if receiver.code is None:
                closing.wait()
            else:
                self.send_response(receiver.code)
                self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    def listen() -> ThreadingHTTPServer:
        return ThreadingHTTPServer((address, 0), Handler)

    with listen() if host is None else host.call(listen) as server:
        server.daemon_threads = False
        receiver.url = f"json://{address}:{server.server_port}/{SECRET}?rto=600"  # Apprise waits this long for answers
        thread = threading.Thread(target=server.serve_forever, args=[0.02])
        thread.start()
        try:
            yield receiver
        finally:
            closing.set()
            server.shutdown()
            thread.join()


def leaks(folder: Path) -> list[Path]:
    """Return the files below `folder` that contain the secret, except the private ones that orch keeps it in."""
    found = (path for path in folder.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes())
    return [path for path in found if not _is_private(path)]


def _is_private(path: Path) -> bool:
    if any(part.startswith("coordinator-") for part in path.parts):
        return path.name != "log"
    return ("job.json" in path.name or "cluster-state.json" in path.name) and not path.stat().st_mode & 0o077
