"""A joiner's side of catching up: it receives the state and every later step's results while the members train.

::

    StateReceiver(...).start()  a thread connects to one member and requests the state
    bridge.queue_state()        hands the received state to the script's thread
    bridge.queue_results()      hands over each later step's results, which the script applies without passes
    stop()                      ends the thread, when the worker becomes a member or exits

:class:`orch_runtime.protocol.worker.catch_up.Joiner` decides which member to ask, and what to do if that member is
gone. If the worker has several processes, this module runs in the first one. It directs a `LocalRankReceiver` in each
of the others.
"""

import json
import logging
import socket
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from orch_core import failpoints
from orch_core.contracts import codec
from orch_core.contracts.address import host_of
from orch_core.contracts.cluster_state import ViewMember
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step, WorkerId
from orch_core.network.links import dial_blocking
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.wire.peer_group import BLOB_LIMIT, Blob, header_buffer, read_specs
from orch_runtime.dataplane.wire.tcp_framing import HEADER_BYTES, Header, Kind, bytes_of
from orch_runtime.local import local_ranks
from orch_runtime.local.priority import reset_priority
from orch_runtime.protocol.worker.catch_up import Joiner
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.state.state_difference import OwnCopies, OwnTensors
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.greetings import PORT, SAMPLES, Greeting, framed
from orch_runtime.worker.view.local_rank_messages import FeedEnded, Follow, Received, Unfollow
from orch_runtime.worker.view.token_proof import greet_and_wait

CONNECT_S = 1.0
AGAIN_S = 0.1  # between two attempts

logger = logging.getLogger(__name__)

Members = Callable[[], Sequence[ViewMember]]


@dataclass(eq=False, repr=False)
class StateReceiver:
    """The thread through which a joiner receives the training state and step results from one member.

    `members` returns the members of the newest view, and `wake` wakes the control thread.
    """

    me: WorkerId
    token: str
    members: Members
    bridge: ControlBridge
    wake: Callable[[], None]
    tls_token: str = ""

    def __post_init__(self) -> None:
        self.follower = Joiner(self.me)
        self._changed = threading.Condition()
        self._sock: socket.socket | None = None
        self._stopped = False
        self._ranks = local_ranks.current()
        self._attempt = 0  # counts the connections
        self._is_connected = False  # this attempt may still bring data on all local ranks
        self._received_by_rank: dict[int, Step] = {}  # by local rank: what it has received in this attempt
        self._thread = threading.Thread(target=self._run, name="orch-follows", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop this joiner from receiving the training state and step results. Any thread may call this, even twice."""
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

    def on_rank_report(self, report: Received | FeedEnded) -> None:
        """Handle a report from another process of this joiner, which receives its own part of the state.

        If the process has received a further step, that is recorded. If it has lost its connection to the sending
        member, this process disconnects too.
        """
        with self._changed:
            if report.attempt != self._attempt:
                return
            if isinstance(report, Received):
                self._received_by_rank[report.rank] = report.had
                self._changed.notify_all()
            elif report.outpaced:
                self._give_up()
            else:
                self._disconnect()

    def _give_up(self) -> None:
        logger.warning("event=outpaced worker=%s why='the members are faster than it can follow'", self.me)
        self.follower.outpaced = True
        self.stop()
        self.wake()

    # ---------------------------------------------------------------- the thread

    def _run(self) -> None:
        reset_priority()
        while not (self._stopped or self.follower.lost):
            members = {member.worker: member for member in self.members()}
            with self.bridge as stepper:
                stateful = stepper.share.stateful or stepper.loop.applied is None
            source = self.follower.ask(list(members), stateful=stateful)
            if source is not None:
                try:
                    self._receive_from(members[source])
                except (OSError, EOFError, ConfigurationError, MalformedMessage) as error:
                    level = logging.WARNING if isinstance(error, MalformedMessage) else logging.INFO
                    logger.log(level, "event=feed-lost worker=%s from=%s why=%r", self.me, source, str(error))
                self.follower.failed()
            if self.follower.had is None:
                with self._changed:
                    self._changed.wait_for(lambda: self._stopped, AGAIN_S)
        if not self._stopped:
            self.wake()

    def _receive_from(self, member: ViewMember) -> None:
        """Connect to `member`, and receive its training state and step results until this joiner stops catching up.

        Raises OSError or EOFError if the connection fails, and MalformedMessage if a message is invalid.
        """
        with dial_blocking(member.address, CONNECT_S, self.tls_token, spares_host=True) as sock:
            with self._changed:
                if self._stopped:
                    return
                self._sock = sock
                self._is_connected = True
                self._received_by_rank = {}
                self._attempt += 1
            last_received = self.follower.had
            others = self._ranks.size - 1
            try:
                greeting = Greeting(follower=self.me, had=last_received, attempt=self._attempt)
                greet_and_wait(sock, self.token, member.address, framed(codec.encode(greeting)))
                ports = tuple(port for (port,) in PORT.iter_unpack(_exactly(sock, others * PORT.size)))
                self._ranks.post(Follow(self._attempt, host_of(member.address), ports, last_received))
                while self._take(sock):
                    pass
            finally:
                self._ranks.post(Unfollow())
                with self._changed:
                    self._sock = None

    def _await_other_ranks(self, had: Step) -> None:
        """Wait until this worker's other processes have received the state and all results up to the step `had`.

        Raises EOFError if a connection to the sending member is lost first.
        """

        def all_have_it() -> bool:
            return (
                sum(received_step >= had for received_step in self._received_by_rank.values()) == self._ranks.size - 1
            )

        with self._changed:
            self._changed.wait_for(lambda: all_have_it() or not self._is_connected)
            if not all_have_it():
                raise EOFError("another process of this worker has lost its connection")

    def _disconnect(self) -> None:
        self._is_connected = False
        self._changed.notify_all()
        if self._sock is not None:
            with suppress(OSError):  # gone already
                self._sock.shutdown(socket.SHUT_RDWR)

    def _take(self, sock: socket.socket) -> bool:
        """Receive and handle one message with which this joiner catches up, such as a state or a step's results.

        Return whether the joiner should continue to receive.
        """
        header = read_header(sock)
        self.follower.was_served = True
        match header.kind:
            case Kind.OUTPACED:
                self._give_up()
                return False
            case Kind.FOLLOWED_RESULTS:
                return self._take_results(sock, header)
        return self._take_state(sock, header)

    def _take_state(self, sock: socket.socket, header: Header) -> bool:
        state, size = read_state(sock, header, self.bridge.own_tensors)
        self._await_other_ranks(Step(state.step - 1))
        if not self.bridge.queue_state(state):
            return False
        self.follower.had = Step(state.step - 1)
        logger.info("event=follows worker=%s step=%d bytes=%d", self.me, state.step, size)
        self.wake()
        return True

    def _take_results(self, sock: socket.socket, header: Header) -> bool:
        with self.bridge as stepper:
            stepper.catch_up.expect(Step(header.step + header.behind))
        self.bridge.await_room()
        began = time.monotonic()
        blob = read_blob(sock, header, seldom=False)
        if blob.tensors:
            self.follower.transfer_s = time.monotonic() - began
        if self.follower.had is not None and header.step <= self.follower.had:
            return True  # already received from the previous member
        self._await_other_ranks(Step(header.step))
        if not self.bridge.queue_results(Results.decode(blob), sum(tensor.nbytes for tensor in blob.tensors)):
            return False
        self.follower.had = Step(header.step)
        self.wake()
        return True


def read_header(sock: socket.socket) -> Header:
    """Read the header of a member's next message to a joiner. Raises OSError, EOFError and MalformedMessage."""
    header = Header.unpack(_exactly(sock, HEADER_BYTES))
    if header.kind not in (Kind.OUTPACED, SAMPLES, Kind.FOLLOWED_STATE, Kind.FOLLOWED_RESULTS):
        raise MalformedMessage(f"{header.key} came where a state or results were expected")
    return header


def read_state(sock: socket.socket, header: Header, own: OwnTensors) -> tuple[Snapshot, int]:
    """Receive a training state from a member. `header` is the header of the first message, which is already read.

    Tensors that this worker already has in `own` are not transferred. Returns the complete state, and the number of
    tensor bytes that were transferred.
    """
    copies = OwnCopies(own)
    while header.kind is SAMPLES:
        answer = copies.answer(read_blob(sock, header, seldom=False).header)
        sock.sendall(framed(json.dumps(answer).encode()))
        header = read_header(sock)
    step = Step(header.step)
    blob = read_blob(sock, header, seldom=True)
    failpoints.reach("followed", step)
    state = Snapshot.unpack(copies.complete(blob), step)
    return replace(state, live=copies.live), sum(tensor.nbytes for tensor in blob.tensors)


def read_blob(sock: socket.socket, header: Header, *, seldom: bool) -> Blob:
    """Read the body of a message from `sock`, and return its JSON value and tensors. `header` was already read.

    Set `seldom` for a rare, large message, such as a whole training state. The memory of its tensors is then not kept
    for reuse by later messages.
    """
    text = header_buffer(header)
    _fill(sock, memoryview(text))
    value, tensors = read_specs(text, BLOB_LIMIT, str(header.key), seldom=seldom)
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
