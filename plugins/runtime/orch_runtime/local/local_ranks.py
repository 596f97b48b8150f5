"""Communication between the processes of one worker, when ``--procs-per-worker`` gives it more than one.

The processes are numbered by local rank. Only rank 0 talks to the leader and agrees on each step with other workers.
The other ranks run the same script and follow its decisions. To do so, all ranks make the same sequence of these
collective calls::

    ranks.decided(place, act)               rank 0 calls `act`, and all get its result; rank 0 does not wait
    ranks.gather(place, value)              all get everybody's value
    ranks.combined(place, value, combine)   rank 0 calls `combine` with everybody's value, and all get its result

`place` is a string that names the point in the code. If the ranks pass different names, they raise LoopError instead of
hanging. In a worker with one process, these calls cost nothing.

Each process also has a control thread, which handles messages in the background. These threads send one-way messages
over separate connections. Never make a collective call while holding a lock that a control thread needs.
"""

import os
import pickle
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import tenacity

from orch_core.contracts.errors import LoopError
from orch_runtime.local import proc

RANK_VARIABLE = "ORCH_LOCAL_RANK"
ADDRESS_VARIABLE = "ORCH_LOCAL_RANKS_ADDRESS"  # the name of rank 0's abstract Unix socket
EXITS_VARIABLE = "ORCH_LOCAL_RANKS_EXITS"  # the file in which the agent names a rank that has exited with code 0
REDIAL_S = 0.01
POLL_S = 0.05
REMIND_AFTER_MS = 1000
KILLED_WITHIN_S = 30.0  # when one process dies, the agent kills the others much sooner than this
SCRIPT = 0
CONTROL = 1

_CREDENTIALS = struct.Struct("iII")  # the kernel's struct ucred: process, user and group
_GREETING = struct.Struct("<II")  # the caller's rank, and which of its channels this is


class LocalRanks:
    """One process's connections to the other processes of its worker.

    The processes are numbered by rank. Rank 0 is connected to all others, in rank order, and they only to rank 0.
    `scripts` are the connections between the threads that run the script. `controls` are those between the background
    threads that handle control messages.

    `exits` is the path of a file. When a process exits with code 0, the agent writes that process's rank to it.
    """

    def __init__(
        self,
        rank: int = 0,
        size: int = 1,
        scripts: Sequence[Connection] = (),
        controls: Sequence[Connection] = (),
        exits: str = "",
    ) -> None:
        self.rank = rank
        self.size = size
        self.controls = tuple(controls)  # only one thread may read each of them; send with `post`
        self.pids: Sequence[int] = ()  # by rank
        self._scripts = tuple(scripts)
        self._exits = exits
        self._polls = [select.poll() for _ in self._scripts]
        for poll, channel in zip(self._polls, self._scripts, strict=True):
            poll.register(channel, select.POLLIN)
        self._posting = threading.Lock()

    def decided[T](self, place: str, act: Callable[[], T]) -> T:
        """Call `act` only in the process of rank 0, and return its result in all of the worker's processes."""
        if self.rank:
            return self._receive(0, place)  # type: ignore[no-any-return]
        value = act()
        if self.size > 1:
            self._send(place, value)
        return value

    def gather[T](self, place: str, value: T) -> list[T]:
        """Exchange `value` among this worker's processes, and return the list of all values, ordered by local rank.

        Every process of the worker must call this.
        """
        return self.combined(place, value, list)

    def combined[T, R](self, place: str, value: T, combine: Callable[[list[T]], R]) -> R:
        """Combine one `value` from each of this worker's processes, and return the same result in all of them.

        The function `combine` runs only on local rank 0. It gets the list of values, ordered by local rank.
        """
        if self.size == 1:
            return combine([value])
        if self.rank:
            self._send(place, value)
        others = range(self.size - 1)
        return self.decided(place, lambda: combine([value, *(self._receive(at, place) for at in others)]))

    def have_arrived(self, place: str, within_s: float) -> bool:
        """Return whether the worker's other processes call `gather` or `combined` within `within_s` seconds.

        Only the process of rank 0 waits for that. In the others, this method returns True at once.

        `place` names the point in the code at which they are expected. A process that is waiting for rank 0 at a
        different point raises LoopError.
        """
        if self.rank:
            return True
        self._send(place)
        until = time.monotonic() + within_s
        return all(channel.poll(max(0.0, until - time.monotonic())) for channel in self._scripts)

    def post(self, message: object) -> None:
        """Send a one-way message to the background threads of this worker's other processes. Thread-safe.

        The process of rank 0 sends it to all others. Any other process sends it only to rank 0.
        """
        data = pickle.dumps(message)
        with self._posting:
            for channel in self.controls:
                try:
                    channel.send_bytes(data)
                except OSError:
                    pass  # that process has died, so the agent is about to kill this one

    def has_lost_a_rank(self) -> bool:
        """Return whether another process of this worker has exited or is exiting."""
        return any(proc.is_ending(pid) for rank, pid in enumerate(self.pids) if rank != self.rank)

    def await_kill(self, place: str) -> LoopError:
        """Wait for the agent to kill this process, because another process of its worker has ended.

        The method returns in two cases: the other process turns out to have exited with code 0, or no kill comes within
        KILLED_WITHIN_S. The result is then an error for the caller to raise.
        """
        until = time.monotonic() + KILLED_WITHIN_S
        while not (rank := self._exited()) and time.monotonic() < until:
            time.sleep(POLL_S)
        what = f"local rank {rank} has exited with code 0" if rank else "another local rank has exited"
        return LoopError(f"{what}, while local rank {self.rank} is at {place}: all must run the script to its end")

    def await_exits(self) -> None:
        """Wait on rank 0 until the worker's other processes have exited. Call this after all exchanges with them."""
        for channel in () if self.rank else self._scripts:
            channel.poll(None)

    def _send(self, place: str, *value: object) -> None:
        data = pickle.dumps((place, *value))
        for channel in self._scripts:
            try:
                channel.send_bytes(data)
            except OSError:
                raise self.await_kill(place) from None

    def _receive(self, at: int, place: str) -> Any:
        """Receive a value from another process of this worker, over the connection with the index `at`.

        `place` names the point in the code that both processes should have reached. Raises LoopError if the sender
        names a different one. After a long wait, rank 0 sends its own `place` to the other process. This reveals a
        deadlock in which each waits for the other at a different point.
        """
        channel = self._scripts[at]
        values = list[Any]()
        while not values:
            try:
                if not self.rank and not self._polls[at].poll(REMIND_AFTER_MS):
                    channel.send_bytes(pickle.dumps((place,)))
                peer_place, *values = pickle.loads(channel.recv_bytes())
            except EOFError, OSError:
                raise self.await_kill(place) from None
            if peer_place != place:
                raise LoopError(
                    f"the processes of one worker have taken different paths: local rank {self.rank} is at {place}, "
                    f"and local rank {self._rank_at(at)} at {peer_place}; all of them must run the same loops and calls"
                )
        return values[0]

    def _rank_at(self, at: int) -> int:
        return 0 if self.rank else at + 1

    def _exited(self) -> str:
        try:
            return Path(self._exits).read_text()
        except OSError:
            return ""


_current = LocalRanks()


def current() -> LocalRanks:
    """Return this process's connections to its worker's other processes. There are none before :func:`connect`."""
    return _current


def connect(rank: int, size: int, address: str, exits: str = "") -> LocalRanks:
    """Connect to the other processes of this worker, waiting for them to start. :func:`current` returns the result."""
    global _current
    if size > 1:
        channels = _accept(size, f"\0{address}") if rank == 0 else _dial(rank, f"\0{address}")
        scripts, controls = ([Connection(sock.detach()) for sock in kind] for kind in channels)
        _current = LocalRanks(rank, size, scripts, controls, exits)
        _current.pids = _current.gather("the start", os.getpid())
        os.register_at_fork(after_in_child=lambda: _close([*scripts, *controls]))
    return _current


def _accept(size: int, address: str) -> list[list[socket.socket]]:
    sockets: dict[tuple[int, ...], socket.socket] = {}
    with socket.create_server(address, family=socket.AF_UNIX, backlog=2 * size) as listener:
        while len(sockets) < 2 * (size - 1):
            sock, _ = listener.accept()
            if _is_own_user(sock):
                sockets[_GREETING.unpack(sock.recv(_GREETING.size, socket.MSG_WAITALL))] = sock
            else:
                sock.close()
    return [[sockets[rank, kind] for rank in range(1, size)] for kind in (SCRIPT, CONTROL)]


def _dial(rank: int, address: str) -> list[list[socket.socket]]:
    channels = []
    for kind in (SCRIPT, CONTROL):
        sock = socket.socket(socket.AF_UNIX)
        refused = tenacity.retry_if_exception_type(ConnectionRefusedError)  # rank 0 is still starting
        tenacity.Retrying(retry=refused, wait=tenacity.wait_fixed(REDIAL_S))(sock.connect, address)
        if not _is_own_user(sock):
            raise PermissionError(f"another user's process listens on {address[1:]}")
        sock.sendall(_GREETING.pack(rank, kind))
        channels.append([sock])
    return channels


def _is_own_user(sock: socket.socket) -> bool:
    """Return whether the process at the other end of `sock` belongs to the same user as this process.

    Any user can connect to an abstract Unix socket. The messages are unpickled, so without this check another user
    could run code in this process.
    """
    _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())


def _close(channels: Sequence[Connection]) -> None:
    """Close the connections to the worker's other processes that a forked child has inherited.

    If the child kept them open, those processes would not notice when its parent exits.
    """
    for channel in channels:
        channel.close()
