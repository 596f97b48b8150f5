"""Benchmark of telemetry overhead, from alternating jobs with and without `--telemetry otlp` to a local receiver.

    python benchmarks/telemetry.py [--rounds 5] [--seconds 10] [--workers 1] [--width 512] [--protocol grpc]
                                   [--limit 1.0] [--dashboard] [--json]

With `--dashboard` the receiver is the dashboard of `orch run --dashboard`, and the target is a `steps_ratio` of 0.97.

Training and telemetry share only the cores, so a step loses the time in which the script's thread is runnable but waits
for a core. The kernel counts that time (schedstat), and `more_percent` is the growth of its share. Step times are also
reported but cannot resolve one percent: on a virtual machine a core's speed can change by a quarter within a tenth of a
second, and two identical processes can differ by several percent throughout. `others_percent` is the share of one core
that the rest of the job uses.

With as many workers as cores, the scripts get the CPU time that the rest of the job leaves. `steps_ratio` is the
relative throughput with telemetry, calculated from that time. It depends less on the machine's load than `cpu_ms`, the
whole job's CPU time per step, although a dashboard also yields to other load. `timed_ratio` is the same ratio from
the step times; it needs many rounds, and `timed_within` is its uncertainty.
"""

import argparse
import json
import math
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from orch_runtime.local import proc
from orch_testing.live import LiveJob

sys.path.append(str(Path(__file__).parents[1]))

from tests.support.otlp_receiver import Receiver

SCRIPT = Path(__file__).parent / "workloads" / "endless_mlp.py"
WARM_STEPS = 100  # skipped, to exclude one-time costs
STEPS_LEFT = 0.97  # with the dashboard, of those without it
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Spent:
    """The time measurements of one job. Percentages refer to the observation period."""

    waited_percent: float  # by a script's thread, for a core; the mean of all workers
    others_percent: float  # on a core, by all other threads of the job
    step_ms: float
    cpu_ms: float  # of all of the job's processes, for a step


def watch(folder: Path, options: argparse.Namespace, chosen: Sequence[str], environment: Mapping[str, str]) -> Spent:
    env = {"WIDTH": str(options.width), **environment}
    with LiveJob(folder, SCRIPT, workers=options.workers, options=chosen, env=env) as job:
        first = job.wait_step(WARM_STEPS)["step"]
        scripts = job.workers()
        began = time.monotonic()
        before = _threads(scripts)
        used_s = _cpu_s(job)
        time.sleep(options.seconds)
        after = _threads(scripts)
        passed_s = time.monotonic() - began
        cpu_s = _cpu_s(job) - used_s
        steps = job.wait_step(first)["step"] - first
    ran_s = sum(after[script][0] - before[script][0] for script in scripts)
    waited_s = sum(after[script][1] - before[script][1] for script in scripts) / len(scripts)
    return Spent(
        waited_percent=100 * waited_s / passed_s,
        others_percent=100 * (cpu_s - ran_s) / passed_s,
        step_ms=1000 * passed_s / steps,
        cpu_ms=1000 * cpu_s / steps,
    )


def _threads(scripts: Iterable[int]) -> dict[int, tuple[float, float]]:
    """Return the seconds that each process's main thread has run and has waited for a core, by process id."""
    found = {}
    for script in scripts:
        ran, waited, _ = map(int, Path(f"/proc/{script}/task/{script}/schedstat").read_text().split())
        found[script] = ran / 1e9, waited / 1e9
    return found


def _cpu_s(job: LiveJob) -> float:
    """Return the CPU seconds of the job's processes, including children that have exited."""
    ticks = 0
    for process in job.processes():
        try:
            ticks += sum(map(int, proc.fields(Path(f"/proc/{process}/stat").read_bytes())[proc.CPU_TIMES]))
        except OSError:  # it has just ended: its parent has the time
            continue
    return ticks / TICKS_PER_S


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="of one job with and one without")
    parser.add_argument("--seconds", type=float, default=10.0, help="for which each job is watched")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--width", type=int, default=512, help="of the MLP's layers")
    parser.add_argument("--protocol", choices=["grpc", "http/protobuf"], default="grpc")
    parser.add_argument(
        "--limit", type=float, default=1.0, help="percent of the time, without --dashboard; else exit 1"
    )
    parser.add_argument("--dashboard", action="store_true", help="with the dashboard, instead of a receiver")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that jobs are ended
    found: dict[str, list[Spent]] = {"with": [], "without": []}
    with tempfile.TemporaryDirectory() as name, ExitStack() as opened:
        chosen = ["--dashboard", "--dashboard-port", "0"]
        more = dict[str, str]()
        if not options.dashboard:
            receiver = opened.enter_context(Receiver())
            chosen = ["--telemetry", "otlp"]
            more = receiver.environment(options.protocol)
        for number in range(options.rounds):
            for kind in random.sample(list(found), len(found)):
                told = (chosen, more) if kind == "with" else ([], {})
                found[kind].append(watch(Path(name) / f"{kind}{number}", options, *told))
                print(f"{kind}: {asdict(found[kind][-1])}", file=sys.stderr, flush=True)
    result = _result(found, options)
    print(json.dumps(result) if options.json else "\n".join(f"{key}: {value}" for key, value in result.items()))
    is_cheap = result["steps_ratio"] >= STEPS_LEFT if options.dashboard else result["more_percent"] <= options.limit
    return 0 if is_cheap else 1


def _result(found: Mapping[str, Sequence[Spent]], options: argparse.Namespace) -> dict[str, Any]:
    more = [a.waited_percent - b.waited_percent for a, b in zip(found["with"], found["without"], strict=True)]
    left = {kind: len(os.sched_getaffinity(0)) - statistics.fmean(one.others_percent for one in told) / 100
            for kind, told in found.items()}  # fmt: skip
    timed = [math.log(b.step_ms / a.step_ms) for a, b in zip(found["with"], found["without"], strict=True)]
    return {
        "version": 4,
        "cores": os.cpu_count(),
        "workers": options.workers,
        "rounds": options.rounds,
        "more_percent": round(statistics.fmean(more), 2),
        "within_percent": _within(more, 2),
        "steps_ratio": round(left["with"] / left["without"], 3),
        "timed_ratio": round(math.exp(statistics.fmean(timed)), 3),
        "timed_within": _within(timed, 3),
        **{
            f"{figure}_{kind}": round(statistics.median(asdict(one)[figure] for one in told), 2)
            for kind, told in found.items()
            for figure in ("waited_percent", "others_percent", "step_ms", "cpu_ms")
        },
    }


def _within(values: Sequence[float], digits: int) -> float | None:
    """Return half the width of the 95 % interval of the mean, or None for a single value."""
    return round(1.96 * statistics.stdev(values) / math.sqrt(len(values)), digits) if len(values) > 1 else None


if __name__ == "__main__":
    sys.exit(main())
