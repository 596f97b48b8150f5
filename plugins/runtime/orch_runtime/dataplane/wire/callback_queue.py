"""A queue through which other threads run callbacks in the network I/O loop. A socket wakes the loop for them."""

import contextlib
import socket
import threading
import time
from collections import deque
from collections.abc import Callable

from orch_core.contracts.errors import ViewBroken

PATIENCE_S = 600.0  # time limit for a result from a device or a collective


class CallbackQueue:
    """A thread-safe queue of callbacks for the network I/O loop, which polls the queue along with its sockets."""

    def __init__(self) -> None:
        self.sock, self._bell = socket.socketpair()
        self.sock.setblocking(False)
        self._bell.setblocking(False)
        self._lock = threading.Lock()  # prevents a write to a descriptor that was closed and reused
        self.listens = False  # keeps the I/O loop running even if no result is awaited
        self._awaited = 0
        self._since = 0.0
        self._posted: deque[tuple[Callable[[], object], bool]] = deque()

    @property
    def pending(self) -> bool:
        return self.listens or bool(self._awaited or self._posted)

    @property
    def blocked(self) -> bool:
        return not self._posted

    def expect(self) -> None:
        """Announce that another thread will post a callback, so that the network I/O loop waits for it.

        That thread must post it with `answers=True`. Call this method from the thread that runs the loop.
        """
        self._awaited += 1
        self._since = time.monotonic()

    def post(self, act: Callable[[], object], *, answers: bool = False) -> None:
        """Queue the callback `act` to run in the network I/O loop. Any thread may call this.

        An exception in `act` ends the loop. Set `answers` if :meth:`expect` has told the loop to wait for this
        callback.
        """
        with self._lock:
            if self.sock.fileno() >= 0:
                self._posted.append((act, answers))
        self.ring()

    def ring(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # a wake-up is pending, or the group is closed
            self._bell.send(b".", socket.MSG_NOSIGNAL)

    def pump(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.sock.recv(4096)
        while self._posted:
            act, answers = self._posted.popleft()
            self._awaited -= answers
            self._since = time.monotonic()
            act()

    def check(self) -> None:
        """Raise ViewBroken if the I/O loop has waited more than `PATIENCE_S` seconds for a device operation."""
        if self._awaited and time.monotonic() > self._since + PATIENCE_S:
            raise ViewBroken(f"the device or its collective has not answered for {PATIENCE_S:.0f} s")

    def drop(self) -> None:
        with self._lock:
            self.sock.close()
            self._bell.close()
        self._posted.clear()
