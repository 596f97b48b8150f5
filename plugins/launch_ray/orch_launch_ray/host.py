"""The Ray actor that runs on a cluster node, starts one agent and collects its output.

Ray ships this module to the node by value, so it must not import orch, which the cluster's Python may lack. The actor
ends soon after its agent. If the command that started it is gone and nothing polls it any more, it exits by itself.
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from typing import IO

import ray

ABSENT_S = 60.0  # without a running agent, the actor exits after this long without a poll
END_S = 40.0  # from SIGTERM to SIGKILL. Until then the agent's workers may save what only they have
LOOK_S = 0.5
READ_SIZE = 4 * 1024 * 1024

# Makes the agent die with the actor. It is a separate program and not a preexec_fn, because the actor's process has
# threads.
TIED = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""


class Host:
    """A Ray actor that runs one agent as a subprocess. Ray calls its methods one at a time, in the main thread."""

    def __init__(self, argv: Sequence[str], directory: str) -> None:
        self._argv, self._directory = argv, directory
        self._agent: subprocess.Popen[bytes] | None = None
        self._output: IO[bytes] | None = None
        self._asked_at, self._kill_at, self._patience_s = time.monotonic(), float("inf"), ABSENT_S
        threading.Thread(target=self._watch, name="watch", daemon=True).start()

    def run(self, environment: Mapping[str, str], start: int) -> tuple[bytes, bool]:
        """Start the agent unless it was already started, and return its output like :meth:`read`.

        `environment` holds additional variables. The token is passed here because Ray's head stores an actor's
        constructor arguments, but not the arguments of its methods.
        """
        if self._output is None:
            self._start(environment)
        return self.read(start)

    def read(self, start: int) -> tuple[bytes, bool]:
        """Return up to READ_SIZE bytes of the agent's output from offset `start`, and whether that is all of it."""
        assert self._output is not None
        self._asked_at = time.monotonic()
        has_ended = not self._is_running()
        data = os.pread(self._output.fileno(), READ_SIZE, start)
        return data, has_ended and len(data) < READ_SIZE

    def stop(self) -> None:
        """Send the agent SIGTERM, as on preemption. It is killed if it still runs after END_S."""
        if self._agent is not None and self._kill_at == float("inf"):
            self._agent.terminate()
            self._kill_at = time.monotonic() + END_S

    def leave(self) -> None:
        """Let the actor exit as soon as its agent has ended, because nothing will poll it again."""
        self._patience_s = 0.0

    def _start(self, environment: Mapping[str, str]) -> None:
        folder = self._directory if os.path.isdir(self._directory) else None
        self._output = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115  # it vanishes with the actor
        missing = [needed for needed in (self._directory, self._argv[0]) if not os.path.exists(needed)]
        if missing:
            self._output.write(f"{socket.gethostname()} has no {missing[0]}, which all hosts need\n".encode())
            self._output.flush()
            return
        self._agent = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", TIED, str(os.getpid()), *self._argv],
            cwd=self._directory,
            env={**_own_environment(), **environment},
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def _watch(self) -> None:
        while time.monotonic() < self._asked_at + self._patience_s or self._is_running():
            if time.monotonic() >= self._kill_at and self._agent is not None:
                self._agent.kill()
            time.sleep(LOOK_S)
        ray.get_runtime_context().current_actor.__ray_terminate__.remote()  # Ray lists this as an intended exit

    def _is_running(self) -> bool:
        return self._agent is not None and self._agent.poll() is None


def _own_environment() -> Mapping[str, str]:
    """Return the actor's environment, adjusted for the agent.

    Ray sets OMP_NUM_THREADS, which orch must choose itself, and lets an actor without GPUs see all GPUs.
    """
    found = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    return found if ray.get_runtime_context().get_accelerator_ids()["GPU"] else {**found, "CUDA_VISIBLE_DEVICES": ""}
