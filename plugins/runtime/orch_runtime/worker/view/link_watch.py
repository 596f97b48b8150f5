"""The detection of a view's links ending, without reading from them. Runs in the control thread's loop."""

import asyncio
import contextlib
import select
import socket
from collections.abc import Callable

from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_runtime.dataplane.wire.tcp_framing import SILENT, is_quiet

_ENDED = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR


class LinkWatch:
    """An epoll that reports only hang-ups and errors, as `broken(view, peer, whether the peer went silent)`."""

    def __init__(self, broken: Callable[[ViewNumber, WorkerId, bool], None]) -> None:
        self._broken = broken
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[ViewNumber, WorkerId, socket.socket]] = {}

    def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._ended)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._watched.clear()
        self._epoll.close()

    def add(self, view: ViewNumber, peer: WorkerId, sock: socket.socket) -> None:
        self._watched[sock.fileno()] = view, peer, sock
        self._epoll.register(sock.fileno(), _ENDED | select.EPOLLET)

    def forget(self, below: ViewNumber) -> None:
        """Stop watching the links of the views before `below`."""
        for fd in [fd for fd, (view, _, _) in self._watched.items() if view < below]:
            del self._watched[fd]
            with contextlib.suppress(OSError):  # closed already, and so forgotten
                self._epoll.unregister(fd)

    def silent(self, view: ViewNumber) -> set[WorkerId]:
        """Return the members of `view` whose links have gone quiet, even if the kernel has not timed them out yet."""
        return {peer for number, peer, sock in self._watched.values() if number == view and is_quiet(sock)}

    def _ended(self) -> None:
        for fd, _ in self._epoll.poll(0):
            if fd in self._watched and _has_ended(fd):
                view, peer, sock = self._watched.pop(fd)
                # The script may have consumed the error already. Then only the kernel's timers reveal a silent peer.
                self._broken(view, peer, _error(sock) in SILENT or is_quiet(sock))


def _has_ended(fd: int) -> bool:
    """Return whether the socket that has the descriptor now has ended or is closed.

    Another thread that is closing an old view's socket frees the number first. Until it continues, the epoll still
    reports that socket's end, under a number that may belong to a link of the next view.
    """
    poll = select.poll()
    poll.register(fd, select.POLLRDHUP)
    return bool(poll.poll(0))


def _error(sock: socket.socket) -> int:
    """Return the socket's pending error number, or 0 if there is none or the script has just closed the socket."""
    try:
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except OSError:
        return 0
