"""Shared harness that kills workers of orch and of a competing system (the peer), and measures both alike.

Each worker logs to a file named after its process id: `STEP SECONDS` for an applied step, and `STEP SECONDS lost` for a
discarded one. All results come from these files, so the training processes are never queried.
"""

import argparse
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import torch

from orch_runtime.local import proc
from orch_testing.die_with_parent import end_with_parent
from orch_testing.live import MARKER, LiveJob, marked

WORKLOADS = Path(__file__).parents[1] / "workloads"
CALM_STEPS = 20  # that every worker has applied before one of them is killed, and up to as many more
CALM_S = 1.0  # before a kill, for the time of an undisturbed step
LOOK_S = 0.2  # polling interval; reading the files slows the workers
START_S = 120.0
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
TUNED_TORCHRUN = (  # torchrun.py explains these settings
    *(sys.executable, "-c", "import torch._dynamo, torch.distributed.run as run; run.main()"),
    *("--run-path", "--start-method", "fork", "--monitor-interval", "0.02"),
)
TUNED_VARIABLES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


# ---------------------------------------------------------------- what a kill costs


@dataclass(frozen=True, slots=True)
class Mark:
    """A line of a worker's step log."""

    step: int
    at: float
    applied: bool = True  # else it was thrown away


Marks = Mapping[int, Sequence[Mark]]  # by process id


@dataclass(frozen=True, slots=True)
class Cost:
    seconds: float  # from the kill until training got further than it had been
    steps: int  # that were thrown away or trained again, the one under way included


def cost(marks: Marks, victim: int, killed_at: float) -> Cost | None:
    """Return the time and steps that one kill cost, or None if training has not recovered yet.

    The victim's last contribution may let the others finish the current step normally, but the next step requires a
    recovery. So the recovery is taken to end with the longest pause up to that step.
    """
    first = first_times(marks)
    before = max(step for step, at in first.items() if at <= killed_at)
    beyond = max(mark.step for mark in marks[victim] if mark.applied) + 2
    if beyond not in first:
        return None
    times = [(before, killed_at), *((step, first[step]) for step in range(before + 1, beyond + 1))]
    (reached, _), (_, recovered_at) = max(pairwise(times), key=lambda pair: pair[1][1] - pair[0][1])
    return Cost(recovered_at - killed_at, _lost(marks, killed_at, reached, recovered_at))


def _lost(marks: Marks, killed_at: float, reached: int, recovered_at: float) -> int:
    """Return the number of discarded or repeated steps. `reached` is the last step applied before the recovery."""
    meanwhile = {pid: [m for m in rows if killed_at < m.at <= recovered_at] for pid, rows in marks.items()}
    survivors = {pid for pid, rows in marks.items() if rows and rows[0].at <= killed_at}
    again = {m.step for pid, rows in meanwhile.items() if pid not in survivors for m in rows if m.step <= reached}
    thrown_away = max(sum(not m.applied for m in meanwhile[pid]) for pid in survivors)
    ended_by_survivors = any(m.applied and m.step == reached + 1 for pid in survivors for m in meanwhile[pid])
    return len(again) + (thrown_away if ended_by_survivors else max(thrown_away, 1))


def first_times(marks: Marks) -> dict[int, float]:
    """Return the time at which each step was first applied by any worker."""
    found: dict[int, float] = {}
    for rows in marks.values():
        for mark in rows:
            if mark.applied:
                found[mark.step] = min(mark.at, found.get(mark.step, mark.at))
    return found


def read(folder: Path) -> dict[int, list[Mark]]:
    """Return the step logs by process id, ignoring an incomplete last line."""
    found = {}
    for path in folder.iterdir():
        words = [line.split() for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
        found[int(path.name)] = [Mark(int(row[0]), float(row[1]), applied=len(row) == 2) for row in words]
    return found


def summary(costs: Sequence[Cost | None], steps_s: Sequence[float]) -> dict[str, Any]:
    """Summarize the kills' `costs` (None if training never recovered) and the undisturbed step times `steps_s`."""
    recovered = [one for one in costs if one is not None]
    seconds = [one.seconds for one in recovered]
    steps = [one.steps for one in recovered]
    return {
        "kills": len(costs),
        "never_recovered": len(costs) - len(recovered),
        "recovery_median_ms": round(1000 * statistics.median(seconds), 1) if recovered else None,
        "recovery_max_ms": round(1000 * max(seconds), 1) if recovered else None,
        "lost_steps_median": statistics.median(steps) if recovered else None,
        "lost_steps_max": max(steps) if recovered else None,
        "calm_step_ms": round(1000 * statistics.median(steps_s), 1) if steps_s else None,
    }


# ---------------------------------------------------------------- the trainings


class Training(Protocol):
    def ended(self) -> bool:
        """Return whether the training has exited."""

    def output(self) -> str: ...


Start = Callable[[Path, Path], AbstractContextManager[Training]]  # a folder of its own, and that for the marks


class Programs:
    """A context manager for a peer's processes, which kills any that remain on exit."""

    def __init__(self, folder: Path, env: Mapping[str, str]) -> None:
        self._folder = folder
        self.marker = uuid.uuid4().hex
        self._env = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **env, MARKER: self.marker}
        self._started: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Programs:
        return self

    def start(self, *command: str, **env: str) -> None:
        with (self._folder / f"{len(self._started)}.out").open("wb") as out:
            process = subprocess.Popen(
                command,
                cwd=self._folder,
                env=self._env | env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=end_with_parent,
            )
        self._started.append(process)

    def ended(self) -> bool:
        return any(process.poll() is not None for process in self._started)

    def output(self) -> str:
        return "\n".join(path.read_text(errors="replace")[-3000:] for path in sorted(self._folder.glob("*.out")))

    def __exit__(self, *_: object) -> None:
        for process in self._started:
            process.kill()
            process.wait()
        while left := marked(self.marker):
            for pid in left:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
            time.sleep(0.05)  # the kernel frees their memory first


@dataclass(frozen=True, slots=True)
class Orch:
    job: LiveJob

    def ended(self) -> bool:
        return self.job.process is None or self.job.process.poll() is not None

    def output(self) -> str:
        return self.job.output()[-3000:]


def orch(workers: int) -> Start:
    @contextmanager
    def start(folder: Path, marks: Path) -> Iterator[Training]:
        env = {"TIMELINE": str(marks), "EPOCHS": "1000000"}
        options = ["--max-restarts", "1000"]
        with LiveJob(
            folder, WORKLOADS / "log_step_times.py", workers=workers, shards=None, options=options, env=env
        ) as job:
            yield Orch(job)

    return start


# ---------------------------------------------------------------- kills


@dataclass(slots=True)
class Contestant:
    """A system under test and its measurements so far."""

    name: str
    start: Start
    costs: list[Cost | None]
    steps_s: list[float]


def disturb(who: Contestant, folder: Path, kills: int, options: argparse.Namespace, rng: random.Random) -> None:
    """Start one training and kill up to `kills` workers in sequence, stopping early if it does not recover."""
    marks = folder / "marks"
    marks.mkdir(parents=True)
    with who.start(folder, marks) as training:
        for number in range(kills):
            steps = CALM_STEPS + rng.randrange(CALM_STEPS)  # or all kills would come as long after a snapshot
            if not calm(training, marks, options.workers, steps, options.patience if number else START_S):
                if number == 0:
                    raise RuntimeError(
                        f"{who.name} does not train with {options.workers} workers:\n{training.output()}"
                    )
                print(f"{who.name}: not all workers came back; a new training", file=sys.stderr, flush=True)
                return
            victim = rng.choice(busy(read(marks), steps))
            killed_at = time.monotonic()
            os.kill(victim, signal.SIGKILL)
            found = recovered(training, marks, victim, killed_at, options.patience)
            times = [at for at in sorted(first_times(read(marks)).values()) if killed_at - CALM_S <= at <= killed_at]
            who.steps_s += [after - before for before, after in pairwise(times)]
            who.costs.append(found)
            said = f"{1000 * found.seconds:.0f} ms, {found.steps} steps lost" if found else "never recovered"
            print(f"{who.name}, kill {len(who.costs)}: {said}", file=sys.stderr, flush=True)
            if found is None:
                return


def calm(training: Training, marks: Path, workers: int, steps: int, patience_s: float) -> bool:
    """Wait until all workers have applied `steps` steps. Return False on timeout or if the training exits."""
    deadline = time.monotonic() + patience_s
    while len(busy(read(marks), steps)) != workers:
        if training.ended() or time.monotonic() > deadline:
            return False
        time.sleep(LOOK_S)
    return True


def busy(marks: Marks, steps: int) -> list[int]:
    """Return the ids of live processes that have logged at least `steps` steps and are at most one step behind."""
    newest = max(first_times(marks), default=0)
    alive = [pid for pid, rows in marks.items() if len(rows) >= steps and proc.state(pid) not in ("", "Z", "X")]
    return [pid for pid in alive if marks[pid][-1].step >= newest - 1]


def recovered(training: Training, marks: Path, victim: int, killed_at: float, patience_s: float) -> Cost | None:
    while time.monotonic() < killed_at + patience_s:
        time.sleep(LOOK_S)
        has_ended = training.ended()
        if found := cost(read(marks), victim, killed_at):
            return found
        if has_ended:
            return None
    return None


def compare(name: str, start: Start, options: argparse.Namespace) -> dict[str, Any]:
    """Alternate between the peer and orch until each has lost `--kills` workers, and return the results."""
    rng = random.Random(options.seed)
    both = [Contestant(name, start, [], []), Contestant("orch", orch(options.workers), [], [])]
    with tempfile.TemporaryDirectory() as root:
        number = 0
        while waiting := [who for who in both if len(who.costs) < options.kills]:
            for who in waiting if number % 2 == 0 else reversed(waiting):
                kills = min(options.kills_per_job, options.kills - len(who.costs))
                disturb(who, Path(root) / f"{who.name}-{number}", kills, options, rng)
            number += 1
    peer, ours = (summary(who.costs, who.steps_s) for who in both)
    slower = None
    if peer["recovery_median_ms"] and ours["recovery_median_ms"]:
        slower = round(peer["recovery_median_ms"] / ours["recovery_median_ms"], 1)
    return {
        "version": 1,
        "cores": os.cpu_count(),
        "torch": torch.__version__,
        "workers": options.workers,
        name: peer,
        "orch": ours,
        "times_as_long_as_orch": slower,
    }


def arguments(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options that all peer benchmarks share."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--best", action="store_true", help="tuned, instead of as shipped")
    parser.add_argument("--kills", type=int, default=10, help="of workers of each, the peer and orch")
    parser.add_argument("--kills-per-job", type=int, default=5, help="before the other one has its turn")
    parser.add_argument("--workers", type=int, default=3)
    parser.add_argument("--patience", type=float, default=60.0, help="seconds, then it has never recovered")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    return parser


def show(result: Mapping[str, Any], *, as_json: bool) -> None:
    print(json.dumps(result, indent=2) if as_json else "\n".join(f"{key}: {value}" for key, value in result.items()))
