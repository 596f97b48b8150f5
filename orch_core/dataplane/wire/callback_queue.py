"""What other threads hand to the one that drives a group's links. To the group it is one more end that it pumps."""

import contextlib
import socket
import threading
import time
from collections import deque
from collections.abc import Callable

from orch_core.contracts.errors import ViewBroken

PATIENCE_S = 600.0  # for a device or a collective


class CallbackQueue:
    def __init__(self) -> None:
        self.sock, self._bell = socket.socketpair()
        self.sock.setblocking(False)
        self._bell.setblocking(False)
        self._lock = threading.Lock()  # nobody must ring on a descriptor that is in use again
        self.listens = False  # the group goes on although nothing is awaited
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
        """The driving thread: an answer will be posted."""
        self._awaited, self._since = self._awaited + 1, time.monotonic()

    def post(self, act: Callable[[], object], *, answers: bool = False) -> None:
        """Any thread. What `act` raises ends the group's run."""
        with self._lock:
            if self.sock.fileno() >= 0:
                self._posted.append((act, answers))
        self.ring()

    def ring(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # it rings already, or the group is closed
            self._bell.send(b".", socket.MSG_NOSIGNAL)

    def pump(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.sock.recv(4096)
        while self._posted:
            act, answers = self._posted.popleft()
            self._awaited, self._since = self._awaited - answers, time.monotonic()
            act()

    def check(self) -> None:
        """Raises ViewBroken."""
        if self._awaited and time.monotonic() > self._since + PATIENCE_S:
            raise ViewBroken(f"the device or its collective has not answered for {PATIENCE_S:.0f} s")

    def drop(self) -> None:
        with self._lock:
            self.sock.close()
            self._bell.close()
        self._posted.clear()
