"""Benchmark of this installation of orch against another one, such as that of the last release.

    python benchmarks/before_after.py OTHER/bin/orch [--only {steps,workloads,examples}] [--launches 6]
                                      [--seconds 5] [--widths 1024 16384]

`steps`: two workers run the README's loop, once without reading the loss and once with a running total. The two
installations take turns, and a launch gives the median of this one's step time divided by the other's. Even two jobs
of one installation differ by several percent as long as they run, so each figure is the median of several launches.

`workloads`: the same for the models of `throughput.py`, with an ordinary and an explicit loop.

`examples`: both run each example with the same seed. The figures are the least times until the first step, and whether
the final weights are the same.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from suspension import process_tree
from take_turns import Gate, Turn
from throughput import SCRIPT, WORKLOADS, run, started

HERE = Path(__file__).parent
OURS = Path(sys.executable).with_name("orch")
WORKERS = 2
TURN_S = 0.15  # many short turns cancel the changes in a shared machine's speed
FEWEST_PAIRS = 10
BATCH = 96
PARTS = ("steps", "workloads", "examples")
HANG_S = 300.0
EXAMPLE_RUNS = 3
EXAMPLES = {
    "accumulate": "--steps 10",
    "bytegpt": "--megabytes 0.05 --sample 1",
    "digits": "--epochs 2",
    "diloco": "--epochs 1",
    "recommender": "--samples 20000",
    "strategies": "--epochs 2",
}
OPTIONS = {"recommender": ["--sync", "paramserver"]}  # of `orch run`


def command(orch: Path, *words: object) -> list[str]:
    return [str(word) for word in (orch, "run", "--workers", WORKERS, "--seed", 7, *words)]


@contextmanager
def waiting(orch: Path, script: Sequence[object]) -> Iterator[Gate]:
    """Start `script` (a path and its arguments), await its warm-up, and yield the gate that grants its turns."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        gate = Gate(folder, WORKERS, HANG_S)
        stack.callback(gate.close)
        words = command(orch, *script, folder)
        process = stack.enter_context(started(words, folder, ORCH_HOME=name))
        gate.await_warm(lambda: process.poll() is None, partial(process_tree, process.pid))
        yield gate
        gate.close()
        if process.wait(HANG_S):
            raise RuntimeError(f"{orch} has failed:\n{(folder / 'output').read_text()[-4000:]}")


def launch(other: Path, script: Sequence[object], seconds: float, *, ours_first: bool) -> dict[str, float]:
    """Start `script` with both installations, and let the two jobs take turns for `seconds`."""
    turns: list[list[Turn]] = []
    with ExitStack() as stack:
        order = (OURS, other) if ours_first else (other, OURS)
        gates = [stack.enter_context(waiting(orch, script)) for orch in order]
        until = time.monotonic() + seconds
        while len(turns) < FEWEST_PAIRS or time.monotonic() < until:
            pair = [gate.let_run(TURN_S, gates) for gate in gates]
            turns.append(pair[::-1] if ours_first else pair)
    return {
        "step_ms": 1000 * statistics.median(ours.step_s for _, ours in turns),
        "step": statistics.median(ours.step_s / theirs.step_s for theirs, ours in turns),
        "peak_memory": turns[-1][1].peak_kib / turns[-1][0].peak_kib,
    }


def compare_steps(other: Path, script: Sequence[object], seconds: float, launches: int) -> dict[str, Any]:
    results = [launch(other, script, seconds, ours_first=bool(number % 2)) for number in range(launches)]
    medians = {name: round(statistics.median(result[name] for result in results), 3) for name in results[0]}
    return medians | {"launches": sorted(round(result["step"], 3) for result in results)}


def summary_of(orch: Path, example: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as name:
        script = HERE.parent / "examples" / example / "train.py"
        options = ["--summary", "summary.json", *OPTIONS.get(example, ())]
        words = command(orch, *options, script, *EXAMPLES[example].split())
        code, output = run(words, Path(name), ORCH_HOME=name)
        if code:
            raise RuntimeError(f"{orch} has failed:\n{output[-4000:]}")
        summary: dict[str, Any] = json.loads(Path(name, "summary.json").read_text())
    return summary


def compare_example(other: Path, example: str) -> dict[str, Any]:
    pairs = [[summary_of(orch, example) for orch in (other, OURS)] for _ in range(EXAMPLE_RUNS)]
    before, after = (min(summary["first_step_s"] for summary in runs) for runs in zip(*pairs, strict=True))
    hashes = {summary["weights_sha256"] for pair in pairs for summary in pair}
    return {"example": example, "first_step_s": after, "later_s": round(after - before, 2), "same": len(hashes) == 1}


def measure(
    other: Path, only: Sequence[str], widths: Sequence[int], seconds: float, launches: int
) -> Iterator[dict[str, Any]]:
    if "steps" in only:
        for width, habit in product(widths, ("silent", "total")):
            script = HERE / "workloads" / "readme_loop.py", habit, width
            yield {"habit": habit, "width": width} | compare_steps(other, script, seconds, launches)
    if "workloads" in only:
        for workload, loop in product(WORKLOADS, ("orch-loader", "orch")):
            script_of_workload = SCRIPT, loop, workload, BATCH, TURN_S
            yield {"workload": workload, "loop": loop} | compare_steps(other, script_of_workload, seconds, launches)
    if "examples" in only:
        yield from (compare_example(other, example) for example in EXAMPLES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the `orch` command of the other installation")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--launches", type=int, default=6, help="for each row of step times")
    parser.add_argument("--seconds", type=float, default=5, help="for each launch")
    parser.add_argument("--widths", type=int, nargs="+", default=[1024, 16384], help="1024 is the README's")
    options = parser.parse_args()
    for row in measure(options.other.absolute(), options.only, options.widths, options.seconds, options.launches):
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
