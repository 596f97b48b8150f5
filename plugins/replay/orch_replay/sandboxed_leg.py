"""The process that repeats one leg, in the sandbox of `orch check` and with the environment of the job's workers."""

import os
import pickle
import subprocess
import sys
from collections.abc import Generator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path

from orch_check.api import SHARED, Sandbox, last_output
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId
from orch_replay.messages import Ended, Message, Orders
from orch_runtime.api.agent import FOREIGN_VARIABLES, WORKER_MARKER, worker_environment
from orch_runtime.api.jobs import code_variables

POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class LegProcess:
    """The settings that the processes of all legs of one replay share."""

    sandbox: Sandbox
    job_folder: Path
    debugs_on: int | None = None  # the file descriptor for the debugger's output
    device: int | None = None  # the index of the accelerator that the user has chosen

    def run(self, orders: Orders, directory: str, folder: Path) -> Generator[Message]:
        """Run a leg in the working directory `directory`, and yield its messages, of which the last is `Ended`.

        The script's writes go to the new `folder`. Closing the generator ends the process.
        """
        if not os.path.isdir(directory or "."):
            raise ConfigurationError(f"the job has worked in {directory}, which is missing here: replay it on its host")
        (folder / SHARED).mkdir(parents=True)
        orders = replace(orders, device=self.device)
        with ExitStack() as stack:
            ours, theirs = os.pipe()
            messages = stack.enter_context(Connection(ours, writable=False))
            passed = [theirs]
            if self.debugs_on is not None:
                orders = replace(orders, debugger=(os.dup(0), os.dup(self.debugs_on)))
                passed += orders.debugger or ()
            for descriptor in passed:
                stack.callback(os.close, descriptor)
            (file := folder / SHARED / "orders").write_bytes(pickle.dumps(orders))
            command = [sys.executable, "-P", "-m", "orch_replay.probe.main", str(file), str(theirs)]
            started = self.sandbox.started(
                folder, command, self._environment(orders, folder), directory or None, passed
            )
            process = stack.enter_context(started)
            while not isinstance(message := _receive(messages, process), Ended):
                yield message
            yield replace(message, output=last_output(folder)) if message.error else message

    def _environment(self, orders: Orders, folder: Path) -> dict[str, str]:
        spec = orders.spec
        inherited = self.sandbox.environment(folder)
        shared = {name: value for name, value in inherited.items() if name not in FOREIGN_VARIABLES}
        variables = worker_environment(shared, spec, WorkerId("w0.1"))
        del variables[WORKER_MARKER]
        variables |= {"ORCH_JOB": spec.name, "RANK": "0", "LOCAL_RANK": "0", "PYTHONUTF8": "1"}
        return variables | code_variables(self.job_folder, spec.code, replace(spec, cluster=None))


def _receive(messages: Connection, process: subprocess.Popen[bytes]) -> Message:
    """Return the next message, or `Ended` if the process has died. Its children may keep the pipe open."""
    while True:
        code = process.poll()
        if messages.poll(POLL_S if code is None else 0):
            message: Message = messages.recv()
            return message
        if code is not None:
            how = f"with exit code {code}" if code >= 0 else f"by signal {-code}"
            return Ended(f"the script's process has ended {how}")
