"""Spawning, monitoring and killing of the agent's child processes, which must not outlive it.

Call everything here on the agent's main thread, because ``PR_SET_PDEATHSIG`` fires when the *thread* that spawned the
child exits. Each child leads its own session, so Ctrl-C in the terminal reaches only the agent, and one signal can
reach a child's whole process group.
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
from contextlib import suppress
from pathlib import Path

from orch_core import cgroups
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent.spawn import exec_wrapper, orphan_guardian
from orch_runtime.local import proc, syscalls
from orch_runtime.local.priority import ordinary_policy

PIPE_BYTES = 65536
GUARDIAN_S = 5.0  # how long to wait for the guardian to exit

logger = logging.getLogger(__name__)


class Child:
    """A child process of the agent."""

    def __init__(self, name: str, pid: int, wait: Callable[[], int]) -> None:
        """Wrap a process. `wait` reaps it and returns its exit code, which is negative for death by signal."""
        self.name = name
        self.pid = pid
        self.started_at = time.monotonic()
        self.exit_code: int | None = None
        self._wait = wait

    @property
    def alive(self) -> bool:
        return self.exit_code is None

    def watch(self, done: Callable[[Child], None], *, kills_group: bool = True) -> None:
        """Watch for the exit of the child process. The event loop then reaps it, and calls `done` once.

        If `kills_group` is true, the other processes in the child's process group are killed when the child exits.
        """

        def reap() -> None:
            if kills_group:
                self.signal_group(signal.SIGKILL)  # this is safe only until the child is reaped
            self.exit_code = self._wait()
            done(self)

        _call_at_end(self.pid, reap)

    def signal(self, number: int) -> None:
        """Send a signal to the process itself, but not to the processes that it has started.

        Nothing is sent once the child is reaped, because its PID may then be reused.
        """
        if self.alive:
            with suppress(OSError):
                os.kill(self.pid, number)

    def signal_group(self, number: int) -> None:
        """Send the signal `number` to the child process and its whole process group.

        If the child is a shell script, the signal thus also reaches the program that the script has started.
        """
        if self.alive:
            try:
                os.killpg(self.pid, number)
            except OSError:
                self.signal(number)

    def kill(self) -> None:
        """Send SIGKILL to the child and its whole process group."""
        self.signal_group(signal.SIGKILL)
        self.signal(signal.SIGKILL)

    @property
    def stopped(self) -> bool:
        """Whether the process is stopped by a signal or frozen by its cgroup, which it cannot report itself."""
        return proc.state(self.pid) in ("T", "t") or cgroups.is_frozen(self.pid)


def _call_at_end(pid: int, ended: Callable[[], None]) -> None:
    """Call `ended` in the event loop when a child has exited, without reaping the child.

    This uses a pidfd, or a waiting thread on kernels before 5.3 and in containers that filter the system call.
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
    with suppress(RuntimeError):  # the loop is closed, so the result is no longer needed
        loop.call_soon_threadsafe(ended)


class Spawner:
    """The component that starts the agent's child processes, and ensures that they do not outlive the agent.

    A helper process, the guardian, kills the children and their descendants if the agent dies.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._guardian: subprocess.Popen[bytes] | None = None
        self._groups: set[int] = set()
        self._prepared = [str(n) for n in (os.getpid(), ordinary_policy(), os.getpriority(os.PRIO_PROCESS, 0))]

    def start(self) -> None:
        """Start the guardian, a process that kills the job's processes when the agent exits, unless it is running."""
        if self._guardian is not None and self._guardian.poll() is None:
            return
        environment = {k: v for k, v in os.environ.items() if k != orphan_guardian.MARKER}
        self._guardian = subprocess.Popen(
            [sys.executable, "-I", "-S", orphan_guardian.__file__, str(self._folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=environment,
            start_new_session=True,
        )
        for group in self._groups:
            self._send_to_guardian(f"+{group}")

    def spawn(
        self,
        name: str,
        program: Sequence[str],
        environment: Mapping[str, str],
        output: int,
        inherited: Sequence[int] = (),
    ) -> Child:
        """Start `program`, whose first item is an absolute path, with the descriptor `output` as its stdout and stderr.

        `inherited` lists further descriptors to pass on. Raises ConfigurationError if no process can be created.
        """
        self.start()
        command = [sys.executable, "-I", "-S", exec_wrapper.__file__, *self._prepared, *program]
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
        """Return `environment` plus a variable that marks a process as this job's, so that clean-up can find it."""
        return {**environment, orphan_guardian.MARKER: str(self._folder)}

    def adopt(self, name: str, pid: int) -> Child:
        """Start supervising the forked worker process `pid`, and return it as a `Child`.

        A helper process forks workers with Linux's `CLONE_PARENT` flag, which makes them children of the agent. Raises
        OSError if `pid` is not a child of the agent.
        """
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return self._keep(Child(name, pid, lambda: os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))

    def signals_to_children(self) -> bytes:
        """Return the SIGUSR1 and SIGUSR2 signals that the agent's children have received since the last call.

        Each byte of the result is one signal number. A scheduler such as Slurm may signal either the agent alone or
        every process of a job. To tell these cases apart, one helper process of the agent reports the signals that it
        receives.
        """
        output = None if self._guardian is None else self._guardian.stdout
        if output is None:
            return b""
        os.set_blocking(output.fileno(), False)
        try:
            return os.read(output.fileno(), PIPE_BYTES)
        except BlockingIOError:
            return b""

    def forget(self, child: Child) -> None:
        """Stop tracking a child that has exited, so that its process group is not killed when the agent exits.

        By then, an unrelated process could have been given the same ID.
        """
        self._groups.discard(child.pid)
        self._send_to_guardian(f"-{child.pid}")

    def _keep(self, child: Child) -> Child:
        self._groups.add(child.pid)
        self._send_to_guardian(f"+{child.pid}")
        return child

    def close(self) -> None:
        """Kill the job's remaining processes, and wait for the guardian process that does so to exit. Idempotent."""
        process, self._guardian = self._guardian, None
        if process is None or process.stdin is None or process.stdout is None:
            return
        process.stdout.close()
        with suppress(OSError):
            process.stdin.close()
        try:
            process.wait(GUARDIAN_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def _send_to_guardian(self, line: str) -> None:
        if self._guardian is None or self._guardian.stdin is None:
            return
        try:
            self._guardian.stdin.write(f"{line}\n".encode())
            self._guardian.stdin.flush()
        except OSError:
            logger.warning("event=guardian-gone pid=%d", self._guardian.pid)  # the next spawn starts another one
