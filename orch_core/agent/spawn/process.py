"""Processes of a job: spawn them so that they cannot outlive it, watch them, end them.

Everything here runs in the agent's main thread: ``PR_SET_PDEATHSIG`` fires when the *thread* that spawned the child
ends. Each child leads a session of its own, so that Ctrl-C in the terminal reaches only the agent, and one signal
reaches a child's whole group.
"""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from orch_core.agent.spawn import exec_child, guardian
from orch_core.contracts.errors import ConfigurationError
from orch_core.local import cgroups, proc, syscalls
from orch_core.local.priority import ordinary_policy

GUARDIAN_S = 5.0  # how long the end of the guardian is waited for

logger = logging.getLogger(__name__)


class Child:
    """One running program."""

    def __init__(self, name: str, pid: int, wait: Callable[[], int]) -> None:
        """`wait` reaps it and returns its exit code, as :mod:`subprocess` has it."""
        self.name = name
        self.pid = pid
        self.started_at = time.monotonic()
        self.exit_code: int | None = None
        self._wait = wait

    @property
    def alive(self) -> bool:
        return self.exit_code is None

    def watch(self, done: Callable[["Child"], None]) -> None:
        """`done` is called once, in the loop, milliseconds after it has ended."""

        def reap() -> None:
            self._end_group()
            self.exit_code = self._wait()
            done(self)

        _call_at_end(self.pid, reap)

    def signal(self, number: int) -> None:
        """Send a signal to the process itself, and not to the processes that it has started.

        Safe while it is not reaped: until then its pid is not used again."""
        if self.alive:
            try:
                os.kill(self.pid, number)
            except OSError:
                pass

    def kill(self) -> None:
        """SIGKILL to the whole group."""
        if self.alive:
            self._end_group()
            self.signal(signal.SIGKILL)

    @property
    def stopped(self) -> bool:
        """Whether it is frozen. A process that cannot run cannot report that itself."""
        return proc.state(self.pid) in ("T", "t") or cgroups.is_frozen(self.pid)

    def _end_group(self) -> None:
        """Safe while it is not reaped, too."""
        try:
            os.killpg(self.pid, signal.SIGKILL)
        except OSError:
            pass


def _call_at_end(pid: int, ended: Callable[[], None]) -> None:
    """Call `ended` in the loop when a child has ended and is not reaped yet.

    Kernels before 5.3 and the filters of some containers give no descriptor of it. Then a thread waits.
    """
    loop = asyncio.get_running_loop()
    try:
        pidfd = syscalls.pidfd_open(pid)
    except OSError:
        threading.Thread(target=_await_end, args=(pid, loop, ended), name=f"orch-wait-{pid}", daemon=True).start()
        return

    def readable() -> None:
        loop.remove_reader(pidfd)
        os.close(pidfd)
        ended()

    loop.add_reader(pidfd, readable)


def _await_end(pid: int, loop: asyncio.AbstractEventLoop, ended: Callable[[], None]) -> None:
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    try:
        loop.call_soon_threadsafe(ended)
    except RuntimeError:
        pass  # the loop is closed: nobody wants to know any more


class Spawner:
    """Starts children and keeps a guardian that ends them, and theirs, if this process is killed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._guardian: subprocess.Popen[bytes] | None = None
        self._groups: set[int] = set()
        self._prepared = [str(n) for n in (os.getpid(), ordinary_policy(), os.getpriority(os.PRIO_PROCESS, 0))]

    def start(self) -> None:
        """Before the first child."""
        environment = {k: v for k, v in os.environ.items() if k != guardian.MARKER}
        self._guardian = subprocess.Popen(
            [sys.executable, "-I", "-S", guardian.__file__, str(self._folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=environment,
            start_new_session=True,
        )
        for group in self._groups:
            self._tell(f"+{group}")

    def spawn(
        self,
        name: str,
        program: Sequence[str],
        environment: Mapping[str, str],
        output: int,
        inherited: Sequence[int] = (),
    ) -> Child:
        """Run `program` (an absolute path first) with `output` as its stdout and stderr. `inherited`: descriptors.

        Raises ConfigurationError when the system gives no process.
        """
        if self._guardian is None or self._guardian.poll() is not None:
            self.start()
        command = [sys.executable, "-I", "-S", exec_child.__file__, *self._prepared, *program]
        try:
            popen = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self.marked(environment),
                start_new_session=True,
                pass_fds=inherited,
            )
        except OSError as error:
            raise ConfigurationError(
                f"{name} cannot be started: {error.strerror or error}; check the limits on processes and memory"
            ) from error
        return self._keep(Child(name, popen.pid, popen.wait))

    def marked(self, environment: Mapping[str, str]) -> dict[str, str]:
        """With the variable by which the guardian recognises the job's processes."""
        return {**environment, guardian.MARKER: str(self._folder)}

    def adopt(self, name: str, pid: int) -> Child:
        """Take over a child that another process has started (`CLONE_PARENT`). Raises OSError if it is not a child."""
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return self._keep(Child(name, pid, lambda: os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))

    def forget(self, child: Child) -> None:
        """After its end: its group's number may be used again."""
        self._groups.discard(child.pid)
        self._tell(f"-{child.pid}")

    def _keep(self, child: Child) -> Child:
        self._groups.add(child.pid)
        self._tell(f"+{child.pid}")
        return child

    def close(self) -> None:
        """Have the guardian kill what is left, and end it. Idempotent."""
        keeper, self._guardian = self._guardian, None
        if keeper is None or keeper.stdin is None:
            return
        try:
            keeper.stdin.close()
        except OSError:
            pass
        try:
            keeper.wait(GUARDIAN_S)
        except subprocess.TimeoutExpired:
            keeper.kill()
            keeper.wait()

    def _tell(self, line: str) -> None:
        if self._guardian is None or self._guardian.stdin is None:
            return
        try:
            self._guardian.stdin.write(f"{line}\n".encode())
            self._guardian.stdin.flush()
        except OSError:
            logger.warning("event=guardian-gone pid=%d", self._guardian.pid)  # the next spawn starts another one
