"""The Ray actor that runs one agent on a cluster node, and sends its output to the job's store.

The actor needs no launcher: it starts the agent as soon as it has a node, and exits when the agent has ended and the
store has its output. That releases the reserved resources.

Ray ships this module to the node by value, so it must not use orch, which the cluster's Python may lack. Constants
are copied with it.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import ray
from ray.exceptions import RayError

from orch_core.contracts.launch import MACHINE
from orch_launch_ray.helper_client import HEAD
from orch_launch_ray.store_actor import ENDED, NAME, READ_SIZE

PATIENCE_S = 60.0  # without a running agent, the actor exits if the store fails for this long
ANSWER_S = 5.0
LOOK_S = 0.2
REMIND_S = 600.0  # the store is called at least this often, so that it outlives a silent agent

# Makes the agent die with the actor. It is a separate program and not a preexec_fn, because the actor's process has
# threads.
TIED = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
if os.getppid() == int(sys.argv[1]):
    os.execvp(sys.argv[2], sys.argv[2:])
"""


class Host:
    """A Ray actor that runs the agent `name` of the job in the Ray namespace `job` as a subprocess.

    `kill_s` is the time from SIGTERM to SIGKILL. With `makes_directory`, a missing `directory` is not an error. The
    agent does not start if its node's address is `excluded`.
    """

    def __init__(
        self,
        job: str,
        name: str,
        argv: Sequence[str],
        directory: str,
        kill_s: float,
        makes_directory: bool,
        excluded: Sequence[str],
    ) -> None:
        self._address = ray.util.get_node_ip_address()
        self._excluded = excluded
        self._job = job
        self._name = name
        self._argv = argv
        self._kill_s = kill_s
        self._directory = _writable(directory) if makes_directory else directory
        folder = self._directory if os.access(self._directory, os.W_OK) else None
        self._output = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115  # it vanishes with the actor
        self._sent = 0
        self._sent_at = time.monotonic()
        self._store: Any = None
        self._stopping = threading.Event()
        context = ray.get_runtime_context()
        self._environment = {**_own_environment(), HEAD: context.gcs_address, MACHINE: self._address}
        threading.Thread(target=self._run, args=(context.current_actor,), name="agent", daemon=True).start()

    def stop(self) -> None:
        """Send the agent SIGTERM, as on preemption. It is killed if it still runs after `kill_s`."""
        self._stopping.set()

    def _run(self, actor: Any) -> None:
        try:
            if (settings := self._begin()) and (agent := self._start(**settings)):
                self._watch(agent)
        except OSError as error:
            self._output.write(f"{socket.gethostname()} cannot start the agent: {error}\n".encode())
        except Exception:  # noqa: BLE001  # the actor's death kills the agent, and the launcher reports a crash
            traceback.print_exc()
            os._exit(1)
        try:
            self._finish()
        finally:
            self._output.close()
            actor.__ray_terminate__.remote()  # Ray lists this as an intended exit

    def _begin(self) -> Any:
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and not self._stopping.is_set():
            with suppress(ConnectionError):
                if settings := self._call("begin", self._name, self._address):
                    return settings
            time.sleep(LOOK_S)
        return None

    def _start(self, environment: Mapping[str, str], coordinators: Sequence[str]) -> subprocess.Popen[bytes] | None:
        if self._address in self._excluded:  # Ray has moved the bundle of a lost node here
            self._output.write(f"Ray has placed this agent on {self._address}, which is set aside\n".encode())
            return None
        variables = {**self._environment, **environment}
        program = self._argv[0]
        program = shutil.which(program, path=variables.get("PATH")) or program
        missing = [one for one in (self._directory, program) if not os.path.exists(os.path.join(self._directory, one))]
        if missing:
            self._output.write(f"{socket.gethostname()} has no {missing[0]}, which all hosts need\n".encode())
            return None
        argv = [*self._argv]
        after_join = len(argv) - argv[::-1].index("--join")  # a prefix may have such an option, too
        argv[after_join] = ",".join(coordinators)  # they may have moved while the actor was pending
        return subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", TIED, str(os.getpid()), *argv],
            cwd=self._directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def _watch(self, agent: subprocess.Popen[bytes]) -> None:
        kill_at = None
        while agent.poll() is None:
            if kill_at is None and self._stopping.is_set():
                agent.terminate()
                kill_at = time.monotonic() + self._kill_s
            elif kill_at is not None and time.monotonic() >= kill_at:
                agent.kill()
            with suppress(OSError):  # the agent continues without the store
                if self._send():
                    continue
            time.sleep(LOOK_S)

    def _finish(self) -> None:
        """Send the rest of the output and report the end, unless the store has been deleted or keeps failing."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            try:
                while self._send():
                    deadline = time.monotonic() + PATIENCE_S
                self._call("end", self._name, ENDED)
            except ConnectionRefusedError:
                return
            except ConnectionError:
                time.sleep(LOOK_S)
            else:
                return

    def _send(self) -> bool:
        """Send the store new output, and return whether more is waiting."""
        data = os.pread(self._output.fileno(), READ_SIZE, self._sent)
        if not data and time.monotonic() - self._sent_at < REMIND_S:
            return False
        expected = self._sent + len(data)
        self._sent = self._call("append", self._name, self._sent, data)
        self._sent_at = time.monotonic()
        return len(data) == READ_SIZE or self._sent != expected

    def _call(self, method: str, *arguments: object) -> Any:
        """Call the store. Raises ConnectionRefusedError if there is none, and ConnectionError if the call fails."""
        try:
            if self._store is None:
                self._store = ray.get_actor(NAME, namespace=self._job)
            return ray.get(getattr(self._store, method).remote(*arguments), timeout=ANSWER_S)
        except RayError as error:
            self._store = None
            raise ConnectionError(str(error)) from error
        except ValueError as error:
            raise ConnectionRefusedError(str(error)) from error


def _writable(directory: str) -> str:
    """Return `directory`, created if necessary, or a new temporary folder if it cannot be written to."""
    with suppress(OSError):
        os.makedirs(directory, exist_ok=True)
        if os.access(directory, os.W_OK):
            return directory
    return tempfile.mkdtemp(prefix="orch-")


def _own_environment() -> Mapping[str, str]:
    """Return the actor's environment, adjusted for the agent.

    Ray sets OMP_NUM_THREADS, which orch must choose itself, and lets an actor without GPUs see all GPUs.
    """
    found = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    return found if ray.get_runtime_context().get_accelerator_ids()["GPU"] else {**found, "CUDA_VISIBLE_DEVICES": ""}
