"""A thread that keeps a connection to one host, so that no launcher method has to wait for a host that is down.

The thread works in rounds. A round runs the scripts that were requested since the last one, asks whether the host has
an agent, and copies new output.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Mapping, Sequence

from orch_launch_ssh.output import OutputCopy
from orch_launch_ssh.scripts import HostState, Scripts, parse_report
from orch_launch_ssh.shell import Shell

RUNNING_POLL_S = 0.25
IDLE_POLL_S = 1.0

# The backoff after failed connections.
FIRST_RETRY_S = 1.0
LONGEST_RETRY_S = 30.0

HURRIED_RETRY_S = 5.0
TAKEN = "an agent of another run of this job is still running there: wait for it or end it, or use another --job name"

logger = logging.getLogger(__name__)


class Watcher:
    """The connection to one host, and what is known about the host.

    `changed` protects the attributes and is notified after each round. The watchers of a launcher share it.
    """

    def __init__(self, ssh: Sequence[str], scripts: Scripts, output: OutputCopy, changed: threading.Condition) -> None:
        self.scripts = scripts
        self.state = HostState.UNKNOWN
        self.error = ""  # why the last connection failed
        self.is_copied = False  # whether the last round copied all output
        self._ssh = ssh
        self._output = output
        self._changed = changed
        self._shell: Shell | None = None
        self._queue: list[str] = []
        self._requested = 1  # the number of a request
        self._served = 0  # likewise
        self._start_request = 0  # likewise
        self._active_at = time.monotonic()  # when a round last began, ended or received data
        self._is_idle = self._is_closed = False
        self._thread = threading.Thread(target=self._run, name=f"ssh-{ssh[-1]}", daemon=True)

    @property
    def has_agent(self) -> bool:
        """Whether an agent of this run is running on the host, or is about to be started."""
        return self.state is HostState.RUNNING or self._served < self._start_request

    @property
    def is_current(self) -> bool:
        """Whether a round has begun and ended since the last request."""
        return self._served == self._requested

    @property
    def silent_s(self) -> float:
        """The time for which the current round has been waiting for the host."""
        return 0.0 if self._is_idle else time.monotonic() - self._active_at

    def start(self) -> None:
        self._thread.start()

    def request(self, script: str = "", *, starts_agent: bool = False) -> None:
        """Ask for a round that runs `script`. The script is dropped if the host cannot be reached."""
        with self._changed:
            if script and script not in self._queue:
                self._queue.append(script)
            self._requested += 1
            if starts_agent:
                self._start_request = self._requested
            self._changed.notify_all()

    def hurry(self) -> None:
        """Shorten the backoff, if the host is down, to HURRIED_RETRY_S."""
        if self._is_idle and time.monotonic() - self._active_at >= HURRIED_RETRY_S:
            self.request()

    def close(self) -> None:
        """End the connection and the thread."""
        with self._changed:
            self._is_closed = True
            if self._shell is not None:
                self._shell.interrupt()
            self._changed.notify_all()
        self._thread.join()

    def _run(self) -> None:
        retry_s = FIRST_RETRY_S
        while not self._is_closed:
            self._round()
            if self.state is HostState.DOWN:
                pause_s, retry_s = retry_s, min(2 * retry_s, LONGEST_RETRY_S)
            else:
                pause_s = RUNNING_POLL_S if self.has_agent else IDLE_POLL_S
                retry_s = FIRST_RETRY_S
            with self._changed:
                self._changed.wait_for(lambda: self._is_closed or not self.is_current, pause_s)
        self._disconnect()

    def _round(self) -> None:
        with self._changed:
            request = self._requested
            scripts = self._queue
            self._queue = []
            starts_agent = self._served < self._start_request
            self._is_idle = False
            self._active_at = time.monotonic()
        try:
            state = self._visit(scripts)
        except (OSError, ValueError) as error:
            self._disconnect()
            if self._is_closed:
                return
            if self.state is not HostState.DOWN:
                logger.info("event=ssh-failed host=%s why=%r", self._ssh[-1], str(error))
            state = HostState.DOWN
            self.error = str(error)
        if starts_agent and state in (HostState.DOWN, HostState.TAKEN):
            with contextlib.suppress(OSError):
                self._output.note(self.error if state is HostState.DOWN else TAKEN)
        with self._changed:
            self.state = state
            self._served = request
            self._is_idle = True
            self._active_at = time.monotonic()
            self._changed.notify_all()

    def _visit(self, scripts: Sequence[str]) -> HostState:
        """Run `scripts`, copy new output and return the host's state. An agent's end is reported after its output."""
        shell = self._shell or self._connect()
        for script in scripts:
            shell.run(script)
        state, sizes = parse_report(shell.run(self.scripts.report()))
        if state is HostState.RUNNING:
            self.state = state  # a long backlog of output must not hide the agent
        try:
            self.is_copied = self._copy(shell, sizes)
        except ConnectionError:
            raise
        except OSError as error:  # the local disk; the output stays on the host until a later round
            if self.is_copied:
                logger.warning("event=output-not-copied host=%s why=%r", self._ssh[-1], str(error))
            self.is_copied = False
        return state

    def _copy(self, shell: Shell, sizes: Mapping[str, int]) -> bool:
        """Copy the remote files up to the given sizes, and return whether all of that could be read."""
        offsets = self._output.offsets() if sizes else {}
        for name, size in sizes.items():
            offset = offsets.get(name, 0)
            while offset < size:
                if not (data := shell.run(self.scripts.read(name, offset))):
                    return False
                self._output.append(name, offset, data)
                offset += len(data)
        return True

    def _connect(self) -> Shell:
        shell = Shell(self._ssh, self._on_data)
        with self._changed:
            self._shell = shell
            if self._is_closed:
                shell.interrupt()
        shell.run("")  # discards whatever the login scripts print
        return shell

    def _disconnect(self) -> None:
        with self._changed:
            shell, self._shell = self._shell, None
        if shell is not None:
            shell.close()

    def _on_data(self) -> None:
        self._active_at = time.monotonic()
