"""A test driver for `orch run --on ENGINE` on hosts that are network namespaces (:mod:`orch_testing.netns`).

All hosts share the file system. The command runs on the first host, and the launcher backend reaches the others.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from orch_testing.live import HANG_S
from orch_testing.netns import Host
from orch_testing.polling import wait_until

ORCH = [sys.executable, "-P", "-m", "orch_core.cli.main"]
JOB = "far"

#: Makes 20 steps a second, as many as it is told.
SCRIPT = """
import sys, time
import torch
from torch.utils.data import TensorDataset
import orch_core as orch

run = orch.init()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
print("hello")
for epoch in run.epochs(int(sys.argv[1]) // 100):
    for batch in run.batches(TensorDataset(torch.ones(400, 4)), batch_size=4):
        for (x,) in batch:
            loss = model(x).square().mean()
            run.log(loss=loss)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.05)
"""

#: `orch status --json` for each line that it reads: without a start each time.
ASK = f"""
import json, sys
from orch_runtime.agent import folder
from orch_runtime.cli.job_status import read
from orch_core.contracts.errors import OrchError
for _ in sys.stdin:
    try:
        print(json.dumps(read(folder.find(folder.home(), {JOB!r}))), flush=True)
    except OrchError:
        print("null", flush=True)
"""

Status = dict[str, Any]


class Launched:
    """A context manager for an `orch run --on` command, which is killed on exit. The caller closes the hosts."""

    def __init__(self, host: Host, folder: Path, environment: Mapping[str, str] = os.environ) -> None:
        self.folder, self._host = folder, host
        self._env = {**environment, "OMP_NUM_THREADS": "1"}
        (folder / "train.py").write_text(SCRIPT)
        self._command: subprocess.Popen[bytes] | None = None
        self._launched_at = time.time()
        self._asker: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self._command, self._asker):
            if process is not None:
                process.kill()
                process.communicate()

    def start(self, *options: str, steps: int = 100_000) -> None:
        """Start `orch run` with `options` and the built-in training script."""
        self.start_script(*options, "train.py", str(steps))

    def start_script(self, *words: str, python: str = sys.executable) -> None:
        """Start `orch run` with the caller's script. `words` are the options, the script's path and its arguments.

        `python` may belong to an environment with another version of orch.
        """
        self._launch("run", "--job", JOB, *words, python=python)

    def move_to(self, host: Host) -> None:
        """Run later commands on another host."""
        self._host, asker, self._asker = host, self._asker, None
        if asker is not None:
            asker.kill()
            asker.communicate()

    def attach(self) -> None:
        """Start `orch attach` in place of `orch run`."""
        self._launch("attach", "--job", JOB)

    def start_command(self, *words: str) -> None:
        """Start another subcommand of orch that runs the job, such as `resume`."""
        self._launch(*words)

    def _launch(self, *words: str, python: str = sys.executable) -> None:
        self._launched_at = time.time()
        with (self.folder / "out").open("ab") as out:
            self._command = self._host.popen(
                [python, *ORCH[1:], *words], cwd=self.folder, env=self._env, stdout=out, stderr=subprocess.STDOUT
            )

    def agent_pid(self) -> int:
        """Return the pid of the background process on the submitting host."""
        return int(json.loads((self.folder / ".orch" / JOB / "job.json").read_text())["agent_pid"])

    def signal(self, number: signal.Signals) -> int:
        """Send a signal to `orch run`, wait for it to end, and return its exit code."""
        assert self._command is not None
        self._command.send_signal(number)
        return self.end()

    def end(self) -> int:
        """Wait for `orch run` to end, and return its exit code."""
        assert self._command is not None
        return self._command.wait(HANG_S)

    def orch(self, *words: str) -> str:
        """Run an orch subcommand for this job on the first host, and return its output."""
        return self.run(*ORCH, *words, "--job", JOB)

    def run(self, *words: str) -> str:
        """Run any command on the first host, and return its output."""
        command = self._host.popen(
            words, cwd=self.folder, env=self._env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        return str(command.communicate(timeout=HANG_S)[0])

    def wait_for(self, truth: Callable[[Status], object]) -> Status:
        """Poll the job's status until it satisfies `truth`, and return that status."""

        def look() -> Status | None:
            if (status := self.status()) and truth(status):
                return status
            if status and status["started_at"] > self._launched_at:
                summary = status.get("summary")
                assert not summary, f"{self.output()}\nsummary: {summary}"  # the output may lag behind
            return None

        return wait_until(
            look, lambda: f"{self.output()[-5000:]}\nstatus: {self.status()}", timeout_s=HANG_S, interval_s=0.15
        )

    def until(self, truth: Callable[[], object]) -> None:
        """Poll until `truth()` holds, without asking for the job's status, which would fetch its output."""
        wait_until(truth, lambda: self.output()[-5000:], timeout_s=HANG_S, interval_s=0.25)

    def status(self) -> Status | None:
        """Return the job's status, or None if there is no job yet."""
        if self._asker is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            self._asker = self._host.popen(
                [sys.executable, "-P", "-c", ASK], cwd=self.folder, env=self._env, text=True, **pipes
            )
        assert self._asker.stdin is not None
        assert self._asker.stdout is not None
        self._asker.stdin.write("\n")
        self._asker.stdin.flush()
        status: Status | None = json.loads(self._asker.stdout.readline())
        return status

    def output(self) -> str:
        return (self.folder / "out").read_text(errors="replace")


def members(status: Status) -> Sequence[str]:
    """Return the worker ids of the current view, or an empty list if the view has not formed."""
    view = status["view"]
    return [one["worker"] for one in view["members"]] if view and status["formed"] == view["number"] else []
