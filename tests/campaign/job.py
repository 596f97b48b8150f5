"""The campaign's job: its submission, what orch reports about it, and what its processes really do."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from orch_core.filesystem import write_atomically
from tests.campaign.machines import Machine, ssh_options
from tests.campaign.schedule import HOSTS, Layout, Mode

NAME = "campaign"
SHARDS = 6
PACE_S = 0.15  # of a pass
START_S = 400.0  # every host imports torch, and other jobs may share the processors
ORCH = (sys.executable, "-m", "orch_core.cli.main")

Status = dict[str, Any]


class Violation(Exception):
    """The job has broken one of orch's promises."""


@dataclass(frozen=True, slots=True)
class Step:
    """A step that a process has made, as the script has recorded it without orch."""

    at: float  # Unix time, seconds
    number: int
    host: str
    pid: int  # on that host
    worker: str  # under `orch torchrun` only the slot


class Job:
    """A job on the campaign's machines. The folder `top` has the files that no fault touches."""

    def __init__(self, machines: Mapping[str, Machine], top: Path, layout: Layout) -> None:
        self.machines, self.layout, self._top = machines, layout, top
        self._script = Path(__file__).with_name("train_ddp.py" if layout.mode is Mode.TORCHRUN else "train.py")
        self._sharding = ["--procs-per-worker", "2"] if layout.mode is Mode.SHARDED else []

    def submit(self) -> None:
        """Start the job from the first host. Raises Violation."""
        (self._top / "steps").touch()
        self.end_after(10**9)
        for machine in self.machines.values():
            shutil.copy(self._script, machine.disk)
        layout = self.layout
        if layout.mode is Mode.TORCHRUN:
            words = ["torchrun", "--nnodes", layout.workers, "--shutdown-timeout", 5]
        else:
            words = ["run", "--workers", layout.workers, "--per-host", layout.per_host, "--shards", SHARDS]
            words += ["--sync", layout.sync, "--checkpoint-every", "10s", *self._sharding]
        words += ["--job", NAME, "--detach", "--max-restarts", 50, "--on", f"ssh:{','.join(HOSTS[1:])}"]
        words += [*ssh_options(self._top), self._script.name, *self._words(PACE_S)]
        command = self.machines[HOSTS[0]].orch(*words, timeout_s=START_S)
        output = command.communicate()[0]
        if command.returncode:
            raise Violation(f"the job does not start: {output}")

    def end_after(self, steps: int) -> None:
        write_atomically(self._top / "last", str(steps).encode())

    def ask(self, *words: str) -> str:
        """Run an orch command for this job on the first host, and return its output."""
        return self.machines[HOSTS[0]].orch(*words, "--job", NAME, timeout_s=60).communicate()[0]

    def status(self, command: str = "status") -> Status | None:
        """Return the output of `orch status --json` or of a similar command, or None if it has none."""
        documents = [line for line in self.ask(command, "--json").splitlines() if line.startswith("{")]
        return json.loads(documents[-1]) if documents else None

    def steps(self) -> list[Step]:
        rows = (line.split() for line in (self._top / "steps").read_text().splitlines(keepends=True) if "\n" in line)
        return [Step(float(at), int(number), host, int(pid), worker) for at, number, host, pid, worker in rows]

    def processes(self) -> list[str]:
        """Describe the processes on all hosts, except for sshd and its idle shells, which wait until TCP gives up."""
        return [
            f"{machine.name}: {process.command[:200]}"
            for machine in self.machines.values()
            for process in machine.processes()
            if "sshd" not in process.command.partition(" ")[0] and process.command not in ("", "sh", "sh -c sh")
        ]

    def weights(self, summary: Status) -> str:
        """Return the finished job's number of steps and the digest of its weights."""
        if self.layout.mode is Mode.TORCHRUN:
            return (self._top / "disturbed.txt").read_text()
        return f"{summary['steps']} {summary['weights_sha256']}"

    def undisturbed_weights(self) -> str:
        """Train as many steps without faults, under torchrun or with one worker, and return the same as `weights`."""
        variables = {"OMP_NUM_THREADS": "1", "ORCH_HOME": str(self._top / "undisturbed")}
        summary = self._top / "undisturbed.json"
        match self.layout.mode:
            case Mode.TORCHRUN:
                program = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
            case Mode.SHARDED:
                program = [*ORCH, "run", "--workers", "1", "--coordinators", "1", *self._sharding]
                program += ["--shards", str(SHARDS), "--checkpoint", "off", "--summary", str(summary)]
            case Mode.PLAIN:
                program = [sys.executable]
                variables |= {"ORCH_SHARDS": str(SHARDS), "ORCH_SUMMARY": str(summary)}
        shutil.copy(self._script, self._top / "work")
        command = [*program, self._script.name, *self._words(0)]
        options = {"cwd": self._top / "work", "env": os.environ | variables, "timeout": START_S}
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, **options)
        if self.layout.mode is Mode.TORCHRUN:
            return (self._top / "undisturbed.txt").read_text()
        return self.weights(json.loads(summary.read_text()))

    def _words(self, pace_s: float) -> list[str]:
        return [str(self._top), str(pace_s), *(["sharded"] if self._sharding else [])]
