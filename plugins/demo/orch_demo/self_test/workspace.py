"""The temporary folder of one part of the self-test, and the processes that the part starts in it."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from orch_demo.claims import Claim
from orch_demo.job import SEED, of_the_user
from orch_demo.self_test.machine import Machine
from orch_demo.self_test.settings import KILL_NOTICE, KILL_REQUEST, RESULT, Settings
from orch_testing.live import ORCH, Hung, LiveJob, Refused, is_full, kill_marked, members

SCRIPTS = Path(__file__).parent / "scripts"
#: The variables that name where libraries keep temporary files and caches.
CACHES = ("TMPDIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "CUDA_CACHE_PATH", "HF_HOME")
VARIABLES = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # for deterministic products; `orch run` sets it only for its workers
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "MKL_NUM_THREADS": "1",
    "ORCH_LOG": "INFO",
    "ORCH_SEED": str(SEED),
    "PYTHONUNBUFFERED": "1",
}
#: Until its gate opens, a script makes five steps per second, and from step 40 on one per second.
PACE = {"PAUSE": "0.2", "CRAWL_AT": "40"}
STACKS_S = 20.0
EXCEPTION = re.compile(r"^[\w.]+Error: .*", re.MULTILINE)


class Skipped(Exception):
    """The end of a part that cannot run on this machine. The message is the reason."""


class Failed(Exception):
    """The end of a part because of a process that has not done what it should."""


@dataclass(slots=True)
class Workspace:
    """The folder and the deadline of one part, and what the part has found so far.

    Attributes:
        folder: An empty folder, which is deleted afterwards.
        machine: The devices under test.
        settings: The scripts' default settings.
        deadline: The monotonic time at which the part counts as hung.
        claims: The comparisons that the part has made.
        figures: The measurements that have no right or wrong value.
        jobs: The jobs and plain processes that the part has started, in order.
    """

    folder: Path
    machine: Machine
    settings: Settings
    deadline: float
    claims: list[Claim] = field(default_factory=list)
    figures: dict[str, float] = field(default_factory=dict)
    jobs: list[Job] = field(default_factory=list)

    @property
    def left_s(self) -> float:
        return max(0.0, self.deadline - time.monotonic())

    def python(self, name: str, script: str, settings: Settings) -> Job:
        """Prepare a script's run under plain Python. As in the methods below, `name` is its working directory's."""
        job = Job(self, name, script, settings, lambda _: [sys.executable])
        job.env |= {"ORCH_SHARDS": str(settings.shards), "ORCH_SUMMARY": str(job.summary_path)}
        return job

    def run(self, name: str, script: str, settings: Settings, *options: str, workers: int) -> Job:
        """Prepare a job of `orch run`."""
        counts = f"--workers={workers}", f"--shards={settings.shards}", f"--seed={SEED}"
        shared = ["--transport=links"] * (self.machine.devices == 1)  # NCCL refuses two ranks on one GPU
        words = "--config=off", *counts, *shared, *options
        return Job(self, name, script, settings, lambda own: [*ORCH, "run", *own, *words])

    def torchrun(self, name: str, script: str, settings: Settings, *options: str) -> Job:
        """Prepare a job of `orch torchrun`."""
        return Job(self, name, script, settings, lambda own: [*ORCH, "torchrun", *own, *options])


class Job(LiveJob):
    """A script's run in a workspace, with waits that end at the workspace's deadline.

    `launcher` returns the words before the script's name, given the options that all kinds of jobs share.
    """

    def __init__(
        self,
        workspace: Workspace,
        name: str,
        script: str,
        settings: Settings,
        launcher: Callable[[Sequence[str]], Sequence[str]],
    ) -> None:
        super().__init__(workspace.folder / name, script, name=name)
        self.workspace = workspace
        self.stacks = ""
        self._script = SCRIPTS / script
        own = f"--job={name}", f"--summary={self.summary_path}", "--coordinators=1"
        self.command = [*launcher(own), script, settings.as_argument()]
        kept = {key: value for key, value in self.env.items() if key == "ORCH_TIMEOUT_FACTOR" or not of_the_user(key)}
        caches = dict.fromkeys(CACHES, str(workspace.folder))
        self.env = kept | VARIABLES | caches | {"ORCH_HOME": str(self.home), "GATE": "", "PAUSE": "0"}

    def __enter__(self) -> Self:
        self.folder.mkdir(exist_ok=True)
        shutil.copy(self._script, self.folder)  # orch treats files in an installed package as a library's
        self.summary_path.unlink(missing_ok=True)
        self.workspace.jobs.append(self)
        return super().__enter__()

    def __exit__(self, kind: object = None, *_: object) -> None:
        """End all processes of the job. Do not wait for a process that is stuck in a driver and cannot be killed."""
        try:
            if kind is Hung and self.is_running and self.job_file():
                with suppress(Refused, subprocess.TimeoutExpired):
                    self.stacks = self.orch("stacks", timeout_s=STACKS_S)
        finally:
            assert self.process is not None
            self.process.kill()
            kill_marked(self.marker)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(1.0)
            if self.inspector is not None:
                self.inspector.close()

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def paced(self) -> Self:
        """Make the script train slowly, and never finish. Call this before the start."""
        self.env |= PACE | {"GATE": str(self.folder / "gate")}  # a file that is never created
        return self

    def wait_for[T](self, what: str, look: Callable[[], T | None]) -> T:
        """Return the first true value of `look`. Raises Failed if the job ends first, and Hung at the deadline."""
        try:
            return self.until(what, look, self.workspace.left_s)
        except Hung:
            if self.process is not None and not self.is_running:
                raise self._failure(f"exit code {self.process.returncode} before {what}") from None
            raise Hung(f"{self.name}: still waiting until {what}") from None

    def wait_for_training(self, workers: int, steps: int) -> None:
        """Wait until `workers` workers are connected, through the machine's collective if it has one, and train.

        Raises Failed if the workers cannot form that collective, or if it fails meanwhile.
        """
        self.wait_for(f"{workers} workers train", lambda: (status := self.status()) and is_full(status, workers))
        if collective := workers > 1 and self.workspace.machine.collective:
            self.wait_for(f"the workers use {collective}", self._uses_collective)
        seen: list[dict[str, Any]] = []

        def has_trained() -> bool:
            seen.extend(filter(None, [self.status()]))
            return bool(seen) and seen[-1]["step"] >= seen[0]["step"] + steps

        self.wait_for(f"{workers} workers complete {steps} steps", has_trained)
        if collective and seen[0]["view"]["number"] != seen[-1]["view"]["number"]:  # a new view repeats the exchange
            raise Failed(f"{self.name}: {collective} has failed while in use")

    def kill_main_worker(self) -> None:
        """Kill the main worker when all workers are in a gradient exchange, and wait until the others continue."""
        workers = self.wait_for("the workers train", self._members)
        victim, pid = min(workers.items())
        (self.folder / KILL_REQUEST).touch()
        self.wait_for("all workers are in an exchange", lambda: all(map(self._has_entered_exchange, workers)))
        (notice,) = self.folder.glob(KILL_NOTICE.format("*"))
        notice.unlink()
        self.kill(pid)
        self.wait_for(f"the others continue without {victim}", lambda: (now := self._members()) and victim not in now)

    def stop(self) -> dict[str, Any]:
        """Run `orch stop`, and return the job's summary."""
        try:
            self.orch("stop", timeout_s=self.workspace.left_s)
        except subprocess.TimeoutExpired:
            raise Hung(f"{self.name}: still waiting for `orch stop`") from None
        return self.end()

    def end(self, code: int = 0) -> dict[str, Any]:
        """Wait for the job's end, and return its summary, if any. Raises Failed unless the job exits with `code`."""
        try:
            ended = self.finish(self.workspace.left_s)
        except Hung:
            raise Hung(f"{self.name}: still waiting for its end") from None
        if ended.code != code:
            raise self._failure(f"exit code {ended.code} instead of {code}")
        return ended.summary or {}

    def result(self) -> dict[str, Any]:
        """Return the script's measurements. Raises Skipped if the script has found that it cannot run here."""
        if not (path := self.folder / RESULT).exists():
            raise Failed(f"{self.name}: the script has written no result")
        found: dict[str, Any] = json.loads(path.read_text())
        if "skip" in found:
            raise Skipped(found["skip"])
        return found

    def _failure(self, what: str) -> Failed:
        """Return the error for a job that has ended wrongly, with the cause from its summary or its last exception."""
        summary = json.loads(self.summary_path.read_text()) if self.summary_path.exists() else {}
        causes = [failure["message"]] if (failure := summary.get("failure")) else EXCEPTION.findall(self.output())
        return Failed(": ".join([self.name, what, *causes[-1:]]))

    def _members(self) -> dict[str, int]:
        """Return the pids of the workers that train together, by id."""
        return {worker["id"]: worker["pid"] for worker in members(status)} if (status := self.status()) else {}

    def _log_of(self, worker: str) -> str:
        return (self.home / self.name / "logs" / f"{worker}.out").read_text(errors="replace")

    def _has_entered_exchange(self, worker: str) -> bool:
        return "failpoint contributed fires" in self._log_of(worker)

    def _uses_collective(self) -> bool:
        """Return whether each present worker has logged that it uses a collective."""
        logs = [self._log_of(worker) for worker in self._members()]
        if refusal := re.search(r"event=no-collective .*why=(.*)", "\n".join(logs)):
            raise Failed(f"{self.name}: the workers cannot use {self.workspace.machine.collective}: {refusal[1]}")
        return bool(logs) and all("event=collective-in-use" in log for log in logs)
