"""The runs of a composed script, with the injection of their faults.

A run's folder has the script's working directory ``project``, and beside it all that is not compared: orch's own
folder, the summary and the output.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from orch_testing import live
from orch_testing.die_with_parent import end_with_parent
from orch_testing.polling import hang_limit, wait_until
from tests.differential.cases import Case, Point
from tests.differential.scripts import COMMAND
from tests.support import preloads

PLAIN, UNDISTURBED, KILLED, RESUMED, CRASHED = "plain", "undisturbed", "killed", "resumed", "crashed"
ORCH = ("-P", "-m", "orch_core.cli.main")
HANG_S = hang_limit(30.0)
POLL_S = 0.02
REPORT_BYTES = 1 << 16
JOB_SEED = "7"
FIRST_CRASH = 6  # the step by which every script has begun a checkpoint

_starting = threading.Lock()  # the templates start on first use


@dataclass(slots=True)
class Run:
    """What a run has done, apart from its files.

    Attributes:
        project: The script's working directory.
        code: The last exit code.
        updates: For each step, every worker's report of its samples and weights.
        has_updated: Whether any optimizer has made a step.
        problem: Why the run proves nothing: it has hung, or its fault has not happened.
    """

    mode: str
    project: Path
    code: int = 0
    output: str = ""
    summary: Mapping[str, Any] = field(default_factory=dict)
    updates: dict[int, list[Mapping[str, Any]]] = field(default_factory=dict)
    has_updated: bool = False
    problem: str = ""

    @property
    def warnings(self) -> list[str]:
        return [*self.summary.get("warnings", ())]


class Runner:
    """One run of a case in `folder`, which must not exist yet."""

    def __init__(self, case: Case, mode: str, folder: Path) -> None:
        self._case, self._folder, self._run = case, folder, Run(mode, folder / "project")
        self._marker = uuid.uuid4().hex
        self._faults: dict[Point, Callable[[int], None]] = {}  # those that have yet to happen
        self._last_steps: dict[int, int] = {}  # by pid
        self._unnumbered: dict[int, list[Mapping[str, Any]]] = {}  # each pid's updates since it last reported a step

    def run(self, files: Mapping[str, str]) -> Run:
        """Create the project from `files`, and run its script to the end."""
        for name, text in files.items():
            (self._run.project / name).parent.mkdir(parents=True, exist_ok=True)
            (self._run.project / name).write_text(text)
        (self._folder / "tmp").mkdir()
        modes = {PLAIN: self._plain, UNDISTURBED: self._job, KILLED: self._killed}
        modes |= {RESUMED: self._resumed, CRASHED: self._crashed}
        try:
            modes[self._run.mode]()
        except subprocess.TimeoutExpired:
            self._run.problem = f"the run has not ended within {HANG_S:.0f} s"
        finally:
            live.kill_marked(self._marker)
        self._run.output = (self._folder / "output.txt").read_text(errors="replace")
        return self._run

    def _plain(self) -> None:
        self._execute(*COMMAND)

    def _job(self, *options: str) -> None:
        workers = ["--workers", "2", "--min-workers", str(self._case.min_workers), "--coordinators", "1"]
        self._execute(*ORCH, "run", *workers, *options, "--summary", str(self._folder / "summary.json"), *COMMAND)

    def _killed(self) -> None:
        self._faults[self._case.kill] = lambda pid: os.kill(pid, signal.SIGKILL)
        self._job()
        if self._faults and not self._run.code:
            self._run.problem = f"the kill of {self._case.kill} has not happened"

    def _resumed(self) -> None:
        run, self._faults[self._case.stop] = self._run, self._stop
        self._job()
        if run.code:
            return
        status, steps = run.summary.get("status"), len(run.updates)
        (self._folder / "summary.json").rename(self._folder / "stopped.json")
        self._execute(*ORCH, "resume")
        resumed_at = run.summary.get("resumed_at")
        is_within_training = status == "stopped" and resumed_at and len(run.updates) > steps
        if not is_within_training and not self._run.code:
            run.problem = f"no resume within training: the job was {status} at step {steps}, and began at {resumed_at}"

    def _crashed(self) -> None:
        """Kill all processes at once, so that the resumed job repeats the steps since a checkpoint."""
        crash = Point("w0", "step", FIRST_CRASH + self._case.stop.number % 5)
        self._faults[crash] = self._crash
        self._job("--checkpoint-every", "3")
        if not self._faults:
            self._execute(*ORCH, "resume")
        elif not self._run.code:
            self._run.problem = f"the crash at {crash} has not happened"

    def _crash(self, _: int) -> None:
        wait_until(lambda: any(self._folder.glob("home/*/checkpoints/*/manifest.json")), "a checkpoint")
        live.kill_marked(self._marker)

    def _stop(self, _: int) -> None:
        with self._started(*ORCH, "stop") as process:
            process.wait(HANG_S)

    def _execute(self, *words: str) -> None:
        """Run a Python command, and serve the reports of its scripts until it ends."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"\0{self._marker}")
            listener.listen()
            with self._started(*words) as process:
                deadline = time.monotonic() + HANG_S
                while process.poll() is None:
                    if time.monotonic() > deadline:
                        raise subprocess.TimeoutExpired(words, HANG_S)
                    if select.select([listener], [], [], POLL_S)[0]:
                        self._receive(listener)
        summary = self._folder / "summary.json"
        self._run.code = process.returncode
        self._run.summary = json.loads(summary.read_text()) if summary.exists() else {}

    def _receive(self, listener: socket.socket) -> None:
        with listener.accept()[0] as connection:  # the script continues when this closes
            if data := connection.recv(REPORT_BYTES):
                self._handle(json.loads(data))

    def _handle(self, report: Mapping[str, Any]) -> None:
        pid, place, number = report["pid"], report["place"], report["number"]
        if place == "update":
            self._run.has_updated = True
            self._unnumbered.setdefault(pid, []).append(report)
        elif place == "step":
            self._last_steps[pid] = number
            self._run.updates.setdefault(number, []).extend(self._unnumbered.pop(pid, ()))
        elif place == "forward":
            number = self._last_steps.get(pid, 0)
        slot = report["worker"].partition(".")[0]
        for point in [*self._faults]:
            if (point.slot, point.place) == (slot, place) and number >= point.number:  # a step may have no pass here
                self._faults.pop(point)(pid)

    @contextmanager
    def _started(self, *words: str) -> Iterator[subprocess.Popen[bytes]]:
        with _starting, (self._folder / "output.txt").open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, *words],
                cwd=self._run.project,
                env=self._environment(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                preexec_fn=end_with_parent,
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def _environment(self) -> dict[str, str]:
        modules = preloads.modules_for(COMMAND, str(self._run.project), {})  # `orch resume` does not name the script
        return {
            **{name: value for name, value in os.environ.items() if name != "ORCH_NOTIFY"},
            preloads.VARIABLE: " ".join(modules),
            live.MARKER: self._marker,
            "PROBE_ADDRESS": self._marker,
            "ORCH_HOME": str(self._folder / "home"),
            "ORCH_SEED": JOB_SEED,
            "OMP_NUM_THREADS": "1",
            "SCRATCH": str(self._folder / "tmp"),
        }
