"""Connections on which a worker sends requests to other workers, for example to read a table's rows.

Background threads answer the requests while the scripts keep running. The links of a view are not suitable for this,
because only the script's thread reads them, and because they may close in the middle of a pass. These connections stay
open across views. They use the same listening socket, authentication and encryption as the links.
"""

import logging
import select
import socket
import threading
import time
from collections.abc import Callable, Mapping

from orch_core.contracts.cluster_state import View, ViewMember
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially
from orch_runtime.dataplane.wire.peer_group import BLOB_LIMIT, JSON_LIMIT, Blob, pack_blob, read_specs
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.local.priority import reset_priority
from orch_runtime.worker.view.greetings import LENGTH, framed

POLL_MS = 5  # how soon a waiting worker notices that its peer has left the view
LINK_ERRORS = (OSError, EOFError, MalformedMessage, ConfigurationError)

logger = logging.getLogger(__name__)


class _Connection:
    """A non-blocking socket that sends and receives messages made of a header and tensors.

    While it waits for the peer, it regularly calls the optional callback `check` with the number of seconds for which
    the peer has been silent.
    """

    def __init__(self, sock: socket.socket, count: Callable[[int, int], None]) -> None:
        self.sock = sock
        self.check: Callable[[float], None] | None = None
        self._count = count

    def send(self, blob: Blob) -> None:
        text, views = pack_blob(blob)
        for view in (memoryview(framed(text)), *views):
            self._transfer(self.sock.send, view, select.POLLOUT)
            self._count(len(view), 0)

    def receive(self) -> Blob:
        (length,) = LENGTH.unpack(self._fill(memoryview(bytearray(LENGTH.size))))
        if length > JSON_LIMIT:
            raise MalformedMessage(f"a request has a header of {length} bytes, more than {JSON_LIMIT}")
        text = bytes(self._fill(memoryview(bytearray(length))))
        header, tensors = read_specs(text, BLOB_LIMIT, "a request", seldom=False)
        for tensor in tensors:
            self._fill(bytes_of(tensor))
        return Blob(header, tensors)

    def _fill(self, view: memoryview) -> memoryview:
        self._transfer(self.sock.recv_into, view, select.POLLIN)
        self._count(0, len(view))
        return view

    def _transfer(self, operation: Callable[[memoryview], int], rest: memoryview, event: int) -> None:
        while len(rest):
            try:
                count = operation(rest)
            except BlockingIOError:
                self._wait(event)
                continue
            if not count:
                raise EOFError("the peer has gone")
            rest = rest[count:]

    def _wait(self, event: int) -> None:
        poll = select.poll()
        poll.register(self.sock, event)
        began = time.monotonic()
        while not poll.poll(None if self.check is None else POLL_MS):
            assert self.check is not None
            self.check(time.monotonic() - began)


def _refuse_dial(peer: ViewMember, timeout_s: float) -> socket.socket:
    raise ConnectionRefusedError("this worker has no control thread")


class RequestLinks:
    """A worker's connections for requests, in both directions. Any thread may use them.

    Attributes:
        members: The address of each member of the newest view, which the script's thread may not have entered yet.
        view_number: The number of that view.
        dial: Opens an authenticated connection to a member within a timeout. The control thread provides it.
        answer: Returns the answer to a request. It must never wait for the script.
    """

    def __init__(self) -> None:
        self.members: Mapping[WorkerId, str] = {}
        self.dial: Callable[[ViewMember, float], socket.socket] = _refuse_dial
        self.answer: Callable[[Blob], Blob] | None = None
        self._bytes_sent = 0
        self._bytes_received = 0
        self.view_number = ViewNumber(0)
        self._dialled: dict[WorkerId, _Connection] = {}
        self._asking = threading.Lock()
        self._counting = threading.Lock()

    def follow(self, view: View) -> None:
        """Update the addresses to which requests are sent, from the members of `view`. An outdated view is ignored."""
        if view.number > self.view_number:
            self.view_number = view.number
            self.members = {member.worker: member.address for member in view.members}

    def ask(self, requests: Mapping[WorkerId, Blob], patience_s: float) -> dict[WorkerId, Blob | Exception]:
        """Send each worker its entry of `requests`, and return a map from each worker to its answer.

        If a request fails, the map has the exception instead. That happens, for example, if the worker is silent for
        `patience_s` seconds or leaves the view.
        """
        results: dict[WorkerId, Blob | Exception] = {}
        with self._asking:
            try:
                for worker, request in requests.items():
                    try:
                        self._connection(worker, patience_s).send(request)
                    except LINK_ERRORS as error:
                        results[worker] = error
                for worker in [worker for worker in requests if worker not in results]:
                    try:
                        results[worker] = self._dialled[worker].receive()
                    except LINK_ERRORS as error:
                        results[worker] = error
            finally:  # a late answer must not be taken for that to the next request
                unanswered = {worker for worker in requests if not isinstance(results.get(worker), Blob)}
                for worker in [*self._dialled]:
                    if worker in unanswered or worker not in self.members:
                        self._dialled.pop(worker).sock.close()
        return results

    def accept(self, sock: socket.socket) -> None:
        """Answer the requests on an authenticated connection, in a thread that ends when the peer closes it."""
        threading.Thread(target=self._serve, args=(sock,), name="orch-requests", daemon=True).start()

    def count(self, sent: int, received: int) -> None:
        """Add bytes to the traffic that :meth:`take_traffic` returns."""
        with self._counting:
            self._bytes_sent += sent
            self._bytes_received += received

    def take_traffic(self) -> tuple[int, int]:
        """Return the bytes sent and received since the previous call."""
        with self._counting:
            traffic = (self._bytes_sent, self._bytes_received)
            self._bytes_sent = self._bytes_received = 0
        return traffic

    def close(self) -> None:
        """Close the connections that this worker has dialled."""
        with self._asking:
            while self._dialled:
                self._dialled.popitem()[1].sock.close()

    def _connection(self, worker: WorkerId, patience_s: float) -> _Connection:
        def check(silent_s: float) -> None:
            if worker not in self.members:
                raise ConnectionAbortedError(f"{worker} has left the view")
            if silent_s > patience_s:
                raise TimeoutError(f"{worker} has not answered for {patience_s:g} s")

        address = self.members.get(worker, "")
        check(0)
        if worker not in self._dialled:
            self._dialled[worker] = _Connection(self.dial(ViewMember(worker, address), patience_s), self.count)
        self._dialled[worker].check = check
        return self._dialled[worker]

    def _serve(self, sock: socket.socket) -> None:
        reset_priority()
        compute_serially()
        connection = _Connection(sock, self.count)
        with sock:
            try:
                while self.answer is not None:
                    connection.send(self.answer(connection.receive()))
            except LINK_ERRORS as error:
                logger.debug("event=requests-ended cause=%r", str(error))
