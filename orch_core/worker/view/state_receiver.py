"""A joiner's side of catching up: it receives the state and every later step's results while the members train.

::

    Following(...).start()      a thread dials one member and requests the state
    bridge.arrive_state()       the script may install the state
    bridge.arrive_results()     of step s, s + 1, ...: the script runs its loops on them, without passes
    stop()                      the worker is a member now, or the process ends

:class:`orch_core.protocol.worker.catch_up.Joiner` decides which member to ask, and what to do if that member is gone.
"""

import logging
import socket
import threading
from collections.abc import Callable, Collection, Sequence

from orch_core import failpoints
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ViewMember
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step, WorkerId
from orch_core.dataplane.step.step_results import Results
from orch_core.dataplane.wire.peer_links_poll_loop import BLOB_LIMIT, JSON_LIMIT, Blob, read_specs
from orch_core.dataplane.wire.tcp_framing import HEADER_BYTES, Header, Kind, bytes_of
from orch_core.local.priority import carry_data
from orch_core.network.links import dial_and_wait
from orch_core.protocol.worker.catch_up import Joiner
from orch_core.worker.state.snapshot import Snapshot
from orch_core.worker.view.greetings import Greeting, framed
from orch_core.worker.view.shared_thread_state import ControlBridge

CONNECT_S = 1.0
AGAIN_S = 0.1  # between two attempts

logger = logging.getLogger(__name__)

Members = Callable[[], Sequence[ViewMember]]


class Following:
    """The thread through which a joiner receives the training state and step results from one member.

    `members` returns the members of the newest view, and `wake` wakes the control thread.
    """

    def __init__(
        self,
        me: WorkerId,
        token: str,
        members: Members,
        bridge: ControlBridge,
        wake: Callable[[], None],
        tls_token: str = "",
    ) -> None:
        self._me = me
        self._token, self._tls_token = token, tls_token
        self._members = members
        self._bridge = bridge
        self._wake = wake
        self.follower = Joiner(me)
        self._changed = threading.Condition()
        self._sock: socket.socket | None = None
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="orch-follows", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop receiving. Idempotent, and safe to call from any thread."""
        with self._changed:
            self._stopped = True
            self._disconnect()
            self._changed.notify_all()

    def seen(self, workers: Collection[WorkerId]) -> None:
        """Disconnect from the sending member if it is not among `workers`, the members of the newest view.

        A worker outside the view sends nothing more, even if its connection is still open.
        """
        with self._changed:
            if self.follower.feeder not in workers:
                self._disconnect()

    # ---------------------------------------------------------------- the thread

    def _run(self) -> None:
        carry_data()
        while not (self._stopped or self.follower.lost):
            members = {member.worker: member for member in self._members()}
            with self._bridge as stepper:
                stateful = stepper.stateful or stepper.applied is None
            feeder = self.follower.ask(list(members), stateful=stateful)
            if feeder is not None:
                try:
                    self._receive_from(members[feeder])
                except (OSError, EOFError, ConfigurationError, MalformedMessage) as error:
                    level = logging.WARNING if isinstance(error, MalformedMessage) else logging.INFO
                    logger.log(level, "event=feed-lost worker=%s from=%s why=%r", self._me, feeder, str(error))
                self.follower.failed()
            if self.follower.had is None:
                with self._changed:
                    self._changed.wait_for(lambda: self._stopped, AGAIN_S)
        if not self._stopped:
            self._wake()

    def _receive_from(self, member: ViewMember) -> None:
        """Receive from `member` until nothing more is needed. Raises OSError, EOFError and MalformedMessage."""
        with dial_and_wait(member.address, CONNECT_S, self._tls_token, spares_host=True) as sock:
            with self._changed:
                if self._stopped:
                    return
                self._sock = sock
            try:
                sock.sendall(framed(codec.encode(Greeting(self._token, follower=self._me, had=self.follower.had))))
                while self._take(sock):
                    pass
            finally:
                with self._changed:
                    self._sock = None

    def _disconnect(self) -> None:
        if self._sock is not None:
            try:
                self._sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # gone already

    def _take(self, sock: socket.socket) -> bool:
        """Receive and handle one message. Return False if no more messages are needed."""
        header = Header.unpack(_exactly(sock, HEADER_BYTES))
        match header.kind:
            case Kind.OUTPACED:
                logger.warning("event=outpaced worker=%s why='the members are faster than it can follow'", self._me)
                self.follower.outpaced = True
                self.stop()
                self._wake()
                return False
            case Kind.FOLLOWED_STATE:
                return self._take_state(sock, header)
            case Kind.FOLLOWED_RESULTS:
                return self._take_results(sock, header)
        raise MalformedMessage(f"{header.key} came where a state or results were expected")

    def _take_state(self, sock: socket.socket, header: Header) -> bool:
        step, blob = Step(header.step), _blob(sock, header, seldom=True)
        failpoints.reach("followed", step)
        if not self._bridge.arrive_state(Snapshot.unpack(blob, step)):
            return False
        self.follower.had = Step(step - 1)
        size = sum(tensor.nbytes for tensor in blob.tensors)
        logger.info("event=follows worker=%s step=%d bytes=%d", self._me, step, size)
        self._wake()
        return True

    def _take_results(self, sock: socket.socket, header: Header) -> bool:
        with self._bridge as stepper:
            stepper.expect(Step(header.step + header.behind))
        self._bridge.await_room()
        blob = _blob(sock, header, seldom=False)
        if self.follower.had is not None and header.step <= self.follower.had:
            return True  # already received from the previous member
        if not self._bridge.arrive_results(Results.decode(blob), sum(tensor.nbytes for tensor in blob.tensors)):
            return False
        self.follower.had = Step(header.step)
        self._wake()
        return True


def _blob(sock: socket.socket, header: Header, *, seldom: bool) -> Blob:
    if header.length > JSON_LIMIT:
        raise MalformedMessage(f"{header.key} has a header of {header.length} bytes, more than {JSON_LIMIT}")
    value, tensors = read_specs(_exactly(sock, header.length), BLOB_LIMIT, str(header.key), seldom=seldom)
    views = [bytes_of(tensor) for tensor in tensors]
    for number, view in enumerate(views):
        if seldom and number == len(views) // 2:
            failpoints.reach("state-half-received", header.step)
        _fill(sock, view)
    return Blob(value, tensors)


def _exactly(sock: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    _fill(sock, memoryview(data))
    return data


def _fill(sock: socket.socket, view: memoryview) -> None:
    while len(view):
        count = sock.recv_into(view)
        if count == 0:
            raise EOFError("the member has gone")
        view = view[count:]
