"""The server that receives checkpoints and saved files from remote hosts, on the host that submitted the job.

Workers can also read the checkpoints back from it.
"""

import asyncio
import logging
import math
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.address import joined, split
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.job import JobFile
from orch_core.network import links, port_range
from orch_core.network.hosts import own_address
from orch_runtime.checkpoints import local_copies
from orch_runtime.cluster.results.intake import Intake
from orch_runtime.local.priority import reset_priority
from orch_runtime.rpc.remote_store import Connection, RemoteStore, serve
from orch_runtime.rpc.submit_host_store import READ, Delivery

SILENCE_S = 120.0  # the longest wait for a host's next bytes, during which no other host can deliver
ATTEMPTS = 3  # failed deliveries by one host, after which the end of the job no longer waits for it
QUIET_S = 3.0  # after a delivery, the time for its host to exit

logger = logging.getLogger(__name__)


class ResultReceiver:
    """The server that receives checkpoints and saved files from the hosts of the job in the folder `path`.

    The server has one listening thread, and one thread for each connection.
    """

    def __init__(self, job: JobFile, path: Path, announce: Callable[[str], None]) -> None:
        self._job = job
        self._path = path
        self._announce = announce
        self._turn = threading.Lock()  # hosts have checkpoints with the same keys, so one delivers at a time
        self._current = ""
        self._delivered_at = -math.inf
        self._failures = Counter[str]()  # by host
        self.delivered: set[str] = set()  # the hosts whose results have arrived
        self.complete_files: set[str] = set()  # named as in `Holding.files`: they replace any host's earlier version
        self._stop: Callable[[], None] = lambda: None
        self.address = ""  # ``host:port``, or "" while it does not listen

    @property
    def is_busy(self) -> bool:
        """Whether a remote host is sending checkpoints or files, or has just finished doing so.

        A host whose transfers keep failing does not count.
        """
        host = self._current
        return bool(host and self._failures[host] < ATTEMPTS) or time.monotonic() < self._delivered_at + QUIET_S

    def listen(self, address: str, peers: Sequence[str]) -> None:
        """Start the server at `address`, given as ``host:port``. If the port is taken or is 0, choose a free one.

        This machine's IP address may have changed since `address` was saved. The server then listens on the local IP
        address that has a route to the first remote address in `peers`. Raises PortsExhausted if the job's range of
        ports has no free one.
        """
        host, port = split(address)
        port = port if port_range.permits(self._job.spec.ports, host, port) else 0
        for own_host, own_port in ((host, port), (host, 0), ("", 0)):
            try:
                self._start(own_host or own_address(*split(peers[0])), own_port)
            except port_range.PortsExhausted:
                raise
            except OSError, ConfigurationError:
                continue
            return
        logger.warning("event=results-not-awaited address=%s", address)

    def follow_host(self, peers: Sequence[str]) -> None:
        """Move the server to this host's new IP address if the old one is gone, as when a laptop changes networks."""
        if self.address and not self.is_busy:
            try:
                links.listen(split(self.address)[0]).close()
            except OSError, ConfigurationError:
                with suppress(port_range.PortsExhausted):  # the next call tries again
                    self.listen(self.address, peers)

    def close(self) -> None:
        """Stop accepting connections."""
        self._stop()
        self._stop = lambda: None

    def _start(self, host: str, port: int) -> None:
        listener = links.listen(host, port, within=self._job.spec.ports)
        loop = asyncio.new_event_loop()
        self.close()
        server = links.Server(listener, self._accept, _log_failure, self._job.token)
        stopped = asyncio.Event()

        async def run() -> None:
            server.start()
            await stopped.wait()
            await server.close()

        def stop() -> None:
            loop.call_soon_threadsafe(stopped.set)
            thread.join()
            loop.close()

        thread = threading.Thread(target=lambda: loop.run_until_complete(run()), name="orch-results", daemon=True)
        self.address = joined(host, listener.getsockname()[1])
        self._stop = stop
        thread.start()

    async def _accept(self, sock: socket.socket) -> None:
        threading.Thread(target=self._answer, args=(sock,), name="orch-results-of-host", daemon=True).start()

    def _answer(self, sock: socket.socket) -> None:
        reset_priority()
        try:
            with closing(Connection(sock)) as connection:
                if (first := connection.receive()) == READ:
                    self._serve(connection)
                else:
                    self._take(codec.decode(Delivery, first), connection)
        except (OSError, OrchError) as error:  # a reader simply closes its connection, and a sender tries again
            logger.info("event=results-connection-ended why=%r", str(error))

    def _serve(self, connection: Connection) -> None:
        with self._turn:  # the checkpoint that a worker needs may be arriving
            folder = local_copies.own_folder(self._job.spec, self._path.parent)
        serve(plugins.installed().make_checkpoint_store(str(folder)), connection)

    def _take(self, delivery: Delivery, connection: Connection) -> None:
        connection.socket.settimeout(SILENCE_S)
        source = RemoteStore(connection, delivery.host)
        why_not = ""
        with self._turn:
            self._current = delivery.host
            try:
                Intake(self._job, self._path, delivery, source, self._announce).take()
                self._delivered_at = time.monotonic()
                self.delivered.add(delivery.host)
                self.complete_files.update(file.relative or file.path for file in delivery.files if not file.is_log)
            except (OSError, OrchError, KeyError) as error:
                why_not = str(error) or type(error).__name__
                self._failures[delivery.host] += 1
                if self._failures[delivery.host] <= ATTEMPTS:
                    self._announce(f"the results of {delivery.host} could not be copied to this host: {why_not}")
            finally:
                self._current = ""
        with suppress(ValueError):  # the connection has failed, and is closed
            source.finish(why_not)


def _log_failure(error: BaseException) -> None:
    logger.warning("event=results-connection-failed why=%r", str(error))
