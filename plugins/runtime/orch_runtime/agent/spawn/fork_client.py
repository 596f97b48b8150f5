"""The agent's client of the fork server, a process that imports torch once and then forks new workers.

The server (:mod:`orch_runtime.worker.fork_server.server`) only saves time. The agent lets it finish its imports before
starting workers, which would otherwise each repeat those imports. On two cores, three workers thus finish their first
step after 3.5 s instead of 7 s.

The agent starts a worker as an ordinary program, and logs the reason as `event=cold-start`, in these cases:

* The server is dead.
* The server refuses to fork, for example because an import has started a thread. numpy's libraries start one if workers
  are configured to use two threads.
* The server has been idle for half a second without responding.

If the server is slow only because the CPUs are busy, the agent keeps waiting. Ordinary starts would need much more CPU
time.
"""

import asyncio
import contextlib
import json
import logging
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent.spawn.log_pump import LogPump
from orch_runtime.agent.spawn.process import Child, Spawner
from orch_runtime.local import proc
from orch_runtime.local.shared_memory import memory_file

NAME = "nursery"  # the fork server's name in logs and log file names
WARMING_S = 30.0  # workers stop waiting if the server's imports make no progress for this long
BUSY_S = 300.0  # the longest wait for a server that keeps working
STEADY_S = 5.0  # a server that exits sooner than this after becoming ready counts as a failed start
FAILED_STARTS = 3  # consecutive failed starts after which the server is not restarted
FIRST_DELAY_S = 0.5
SLOW_S = 0.5  # without progress; a fork takes 50 ms on a busy machine
UNFIT = 3  # exit code for "cannot fork here", which a retry cannot fix
MESSAGE_SIZE = 4096

Program = Callable[[int, int], Sequence[str]]  # (pid of this process, number of the control socket)
OnForked = Callable[[Child | None], None]

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class ForkClient:
    """The agent's client of the fork server, a process that imports torch once so that forked workers start quickly.

    Use it only on the main thread, which runs the event loop. The callback `changed` is called when the agent can stop
    waiting for the server's imports. `patience` is a factor that scales the timeouts for those imports and for a fork.
    """

    spawner: Spawner
    pump: LogPump
    log: Path
    program: Program
    environment: Mapping[str, str]
    changed: Callable[[], None]
    patience: float = 1.0

    def __post_init__(self) -> None:
        self._child: Child | None = None
        self._control: socket.socket | None = None
        self._is_watched = False  # the event loop reports the server's messages and its exit
        self._ready_at: float | None = None
        self._worked_at = 0.0  # when the server was last seen to be importing
        self._forked_at = float("-inf")  # when a fork has last succeeded
        self._failed_starts = 0
        self._due_at = float("-inf")
        self._given_up = False
        self._is_outdated = False  # the server has been killed, to be started again with another environment
        self._warned = False  # whether the cold-start warning has been logged

    def is_warming(self, now: float) -> bool:
        """Return whether the fork server is still importing modules, so that new workers should wait for it.

        `now` is monotonic time.
        """
        child = self._child
        if child is None or not (child.alive or self._is_outdated) or self._ready_at is not None or self._failed_starts:
            return False
        return now - self._worked_at < self.patience * WARMING_S

    def reconcile(self, now: float) -> float | None:
        """Start the fork server, the process from which workers are forked, if it is not running.

        After a failure, it is restarted only once a delay has passed. Return the monotonic time at which to call this
        method again, or None if no timer is needed.
        """
        if self._given_up:
            return None
        if self._child is None:
            if now < self._due_at:
                return self._due_at
            self.launch()
        self._watch()
        if self.is_warming(now):
            assert self._child is not None
            if now < self._child.started_at + BUSY_S and proc.wants_cpu(self._child.pid):
                self._worked_at = now
            return self._worked_at + self.patience * WARMING_S
        return None

    def fork(
        self, worker: str, program: Sequence[str], environment: Mapping[str, str], output: int, on_forked: OnForked
    ) -> PendingFork | None:
        """Ask the fork server, a process that has already imported torch, to fork a new worker.

        Return the pending request, or None if it could not be sent. A pending request soon calls `on_forked` once, with
        the new process, or with None if the fork has failed. After either kind of failure, the caller must start the
        worker as an ordinary program.
        """
        if self._control is None or self._ready_at is None:
            self._warn(f"the fork server {'is given up' if self._given_up else 'is not ready'}")
            return None
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        try:
            # The request is in a file, because an environment can exceed the size limit of a socket message.
            with theirs, open(memory_file("order"), "wb") as request, contextlib.ExitStack() as stack:
                order = {"program": list(program), "environment": self.spawner.marked(environment)}
                request.write(json.dumps(order).encode())
                request.flush()
                folder = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)  # works even if it has been deleted
                stack.callback(os.close, folder)
                socket.send_fds(self._control, [b"order"], [request.fileno(), output, folder, theirs.fileno()])
        except OSError as error:
            ours.close()
            self._warn(f"the fork server cannot be asked: {error.strerror}")
            return None
        slow_s = self.patience * SLOW_S
        until = time.monotonic() + BUSY_S

        def forked(child: Child | None) -> None:
            self._forked_at = self._forked_at if child is None else time.monotonic()
            on_forked(child)

        def is_busy(fork: int | None) -> bool:
            now = time.monotonic()
            pids = (fork, None if self._child is None else self._child.pid)
            return now < until and (now < self._forked_at + slow_s or any(pid and proc.wants_cpu(pid) for pid in pids))

        return PendingFork(worker, ours, self.spawner, forked, self._warn, slow_s, is_busy)

    def restart(self, environment: Mapping[str, str]) -> None:
        """Restart the fork server with other environment variables. New workers wait until it is ready."""
        self.environment = environment
        if self._child is not None:
            self._is_outdated = True
            self._ready_at = None
            self._worked_at = time.monotonic()
            self._disconnect()
            self._child.kill()

    def close(self) -> None:
        """Kill the fork server and do not restart it. Idempotent."""
        self._given_up = True
        self._disconnect()
        if self._child is not None:
            self._child.kill()

    def launch(self) -> None:
        """Start the server's process. This needs no event loop, so it may precede the first :meth:`reconcile`."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        try:
            output = self.pump.open(NAME, self.log, shown=False)
        except OSError:
            output = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
        try:
            with theirs:
                program = self.program(os.getpid(), theirs.fileno())
                child = self.spawner.spawn(NAME, program, self.environment, output, [theirs.fileno()])
        except ConfigurationError as error:
            ours.close()
            self._failed(str(error))
            return
        finally:
            os.close(output)
        self._child = child
        self._control = ours
        self._ready_at = None
        self._worked_at = child.started_at
        self._is_watched = False
        logger.info("event=nursery-started pid=%d", child.pid)

    def _watch(self) -> None:
        if self._child is None or self._is_watched:
            return
        self._is_watched = True
        if self._control is not None:
            asyncio.get_running_loop().add_reader(self._control, self._receive)
        self._child.watch(self._ended)

    def _receive(self) -> None:
        assert self._control is not None
        try:
            message = self._control.recv(MESSAGE_SIZE).decode(errors="replace")
        except BlockingIOError:
            return
        except OSError:
            message = ""
        if not message:
            self._disconnect()  # the server is exiting
        elif message == "ready":
            self._ready_at = time.monotonic()
            self._warned = False
            assert self._child is not None
            logger.info("event=nursery-ready after_s=%.2f", self._ready_at - self._child.started_at)
            self.changed()
        else:
            logger.warning("event=nursery-says what=%r", message)

    def _ended(self, child: Child) -> None:
        self.spawner.forget(child)
        self.pump.ended(NAME)
        self._disconnect()
        self._child = None
        steady = self._ready_at is not None and time.monotonic() - self._ready_at >= STEADY_S
        self._ready_at = None
        if self._given_up:
            return
        if self._is_outdated:
            self._is_outdated = False
            self.launch()
            self._watch()
            return
        logger.warning("event=nursery-ended exit_code=%s", child.exit_code)
        if steady:
            self._failed_starts = 0
        elif child.exit_code == UNFIT:
            self._give_up("workers cannot be forked here")
        else:
            self._failed(f"exit code {child.exit_code}")
        self.changed()

    def _failed(self, why: str) -> None:
        self._failed_starts += 1
        if self._failed_starts >= FAILED_STARTS:
            self._give_up(why)
        self._due_at = time.monotonic() + FIRST_DELAY_S * 2.0**self._failed_starts

    def _give_up(self, why: str) -> None:
        self._given_up = True
        self._warn(f"the fork server is given up: {why}")

    def _disconnect(self) -> None:
        if self._control is not None:
            asyncio.get_running_loop().remove_reader(self._control)
            self._control.close()
            self._control = None

    def _warn(self, why: str) -> None:
        """Log why workers cannot be forked and will start slowly, at most once until the server is ready again."""
        if not self._warned:
            self._warned = True
            logger.warning("event=cold-start why=%r", why)


@dataclass(eq=False, repr=False)
class PendingFork:
    """An unfinished request to the fork server for a new worker process. If it fails, no process is left behind.

    The reply arrives on the socket `channel`. The request times out after `slow_s` seconds. The timeout is extended for
    as long as the function `is_busy` returns True. That function receives the new process's PID, or None if the PID is
    not known yet.
    """

    worker: str
    channel: socket.socket
    spawner: Spawner
    on_forked: OnForked
    warn: Callable[[str], None]
    slow_s: float
    is_busy: Callable[[int | None], bool] = lambda _: False

    def __post_init__(self) -> None:
        self._pid: int | None = None
        self._over = False
        loop = asyncio.get_running_loop()
        loop.add_reader(self.channel, self._receive)
        self._timer = loop.call_later(self.slow_s, self._check_progress)

    def cancel(self) -> None:
        """Abort this request for a forked worker, without calling the `on_forked` callback."""
        self.on_forked = lambda _: None
        self._fail("")

    def _check_progress(self) -> None:
        if self.is_busy(self._pid) or _is_readable(self.channel):
            self._timer = asyncio.get_running_loop().call_later(self.slow_s, self._check_progress)
        else:
            self._fail("the fork server is slow")

    def _receive(self) -> None:
        try:
            word, _, rest = self.channel.recv(MESSAGE_SIZE).decode(errors="replace").partition(" ")
        except BlockingIOError:
            return
        except OSError:
            word = ""
            rest = ""
        match word:
            case "pid":
                self._pid = int(rest)
            case "ready":
                self._pid = int(rest)
                self._go()
            case "no":
                self._fail(f"the fork server refuses: {rest}")
            case _:
                self._fail("the fork has failed")

    def _go(self) -> None:
        assert self._pid is not None
        try:
            child = self.spawner.adopt(self.worker, self._pid)
        except OSError:
            self._pid = None
            self._fail("the fork is not a child of the agent")
            return
        with contextlib.suppress(OSError):  # it has died meanwhile, which is detected like any other exit
            self.channel.send(b"go")
        self._end()
        self.on_forked(child)

    def _fail(self, why: str) -> None:
        if self._over:
            return
        self._end()
        if why:
            self.warn(why)
        if self._pid is not None:
            self._kill_and_reap(self._pid)
        self.on_forked(None)

    def _kill_and_reap(self, pid: int) -> None:
        """Kill and reap the process `pid`, which was forked for a worker whose start has failed.

        The process has not run the user's script: it is either dead already or still waiting for permission to begin.
        """
        try:
            child = self.spawner.adopt(self.worker, pid)
        except OSError:
            return
        child.signal(signal.SIGKILL)
        child.watch(self.spawner.forget)

    def _end(self) -> None:
        self._over = True
        self._timer.cancel()
        asyncio.get_running_loop().remove_reader(self.channel)
        _drain_and_close(self.channel)


def _is_readable(channel: socket.socket) -> bool:
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    return bool(poll.poll(0))


def _drain_and_close(channel: socket.socket) -> None:
    """Discard all unread messages on the socket of a fork request, and then close the socket.

    If data were left unread, Linux would reset the connection, and the peer could lose the last message sent to it.
    Both the fork server and the forked process write to this socket. On a busy machine, the server's message may arrive
    last, when the agent no longer waits for it.
    """
    with channel, contextlib.suppress(OSError):
        channel.shutdown(socket.SHUT_RD)  # no more can come
        while channel.recv(MESSAGE_SIZE):
            pass
