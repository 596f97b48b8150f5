"""The catching up of a joiner's local ranks above 0, each from the same rank of the member that rank 0 has chosen.

Such a rank only keeps what it receives, and reports it. A state or a step's results *arrive* when rank 0 has its own
part and the reports of all other ranks, so the position in the worker's hello is true for every rank.
"""

import contextlib
import logging
import socket
import threading

from orch_core.contracts import codec
from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step
from orch_core.network.links import dial_and_wait
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.local.priority import carry_data
from orch_runtime.worker.settings import WorkerSettings
from orch_runtime.worker.sharded.local_rank_messages import FeedEnded, Follow, Received
from orch_runtime.worker.sharded.lockstep_bridges import OtherRankBridge
from orch_runtime.worker.view.greetings import Greeting, framed
from orch_runtime.worker.view.state_receiver import CONNECT_S, read_blob, read_header, read_state

logger = logging.getLogger(__name__)


class LocalRankReceiver:
    """The receiver of one local rank's parts of the state and the results, which follows one order at a time."""

    def __init__(self, setting: WorkerSettings, bridge: OtherRankBridge, ranks: LocalRanks) -> None:
        self._setting, self._bridge, self._ranks = setting, bridge, ranks
        self._lock = threading.Lock()
        self._order: Follow | None = None
        self._sock: socket.socket | None = None
        self._thread: threading.Thread | None = None

    def follow(self, order: Follow | None) -> None:
        """Disconnect, and start to carry out `order` if there is one. For the control thread."""
        with self._lock:
            self._order = order
            if self._sock is not None:
                with contextlib.suppress(OSError):  # gone already
                    self._sock.shutdown(socket.SHUT_RDWR)
        with self._bridge:
            pass  # wakes a thread that waits for room
        if order is not None:
            self._thread = threading.Thread(
                target=self._run, args=(order, self._thread), name="orch-follows", daemon=True
            )
            self._thread.start()

    def _run(self, order: Follow, previous: threading.Thread | None) -> None:
        carry_data()
        if previous is not None:
            previous.join()  # or its last item could replace one of this attempt
        self._bridge.drop_received_after(order.had)
        outpaced = False
        try:
            outpaced = self._connect(order)
        except (OSError, EOFError, ConfigurationError, MalformedMessage) as error:
            level = logging.WARNING if isinstance(error, MalformedMessage) else logging.INFO
            logger.log(level, "event=feed-lost rank=%d why=%r", self._ranks.rank, str(error))
        finally:
            self._ranks.post(FeedEnded(order.attempt, outpaced))

    def _connect(self, order: Follow) -> bool:
        """Receive until the connection ends, and return whether the member has found this worker too slow."""
        setting, address = self._setting, joined(order.host, order.ports[self._ranks.rank - 1])
        greeting = Greeting(setting.token, follower=setting.worker, had=order.had, attempt=order.attempt)
        with dial_and_wait(address, CONNECT_S, setting.tls_token, spares_host=True) as sock:
            with self._lock:
                if self._order is not order:
                    return False
                self._sock = sock
            try:
                sock.sendall(framed(codec.encode(greeting)))
                while (header := read_header(sock)).kind is not Kind.OUTPACED:
                    self._bridge.await_room_unless(lambda: self._order is not order)
                    self._receive(sock, header, order)
            finally:
                with self._lock:
                    self._sock = None
        return True

    def _receive(self, sock: socket.socket, header: Header, order: Follow) -> None:
        if header.kind is Kind.FOLLOWED_RESULTS:
            had, blob = Step(header.step), read_blob(sock, header, seldom=False)
            if order.had is not None and had <= order.had:
                return  # already received from the previous member
            self._bridge.keep_received(Results.decode(blob), sum(tensor.nbytes for tensor in blob.tensors))
        else:
            state, size = read_state(sock, header, self._bridge.own_tensors)
            had = Step(state.step - 1)
            self._bridge.keep_received(state, size)
            logger.info("event=part-received rank=%d step=%d bytes=%d", self._ranks.rank, state.step, size)
        self._ranks.post(Received(order.attempt, self._ranks.rank, had))
