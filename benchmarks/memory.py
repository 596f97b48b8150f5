"""Benchmark of a worker's peak memory beside DistributedDataParallel's, on CPUs and on the simulated accelerator.

    python benchmarks/memory.py [--only {cpu,device} ...] [--kinds float32 bfloat16 lora] [--json]

The model (`workloads/peak_memory.py`) has AdamW and next to no activations, which makes orch's share the largest.
`lora` is a frozen bfloat16 model with adapters. Both sides have their default options.

    cpu       the peak resident memory of two workers with 100 million parameters, before their first checkpoint
    device    the peak of allocated memory of three workers, in three phases: undisturbed, from the first step on; with
              checkpoints; and from a kill until five steps after the replacement has joined. DDP cannot run on that
              device, so its peak counts as the plain loop's plus its buckets: one copy of the trained parameters
"""

import argparse
import json
import signal
import sys
import tempfile
from pathlib import Path

from throughput import HANG_S, TORCHRUN, run

from orch_testing.live import LiveJob

SCRIPT = Path(__file__).parent / "workloads" / "peak_memory.py"
KINDS = ("float32", "bfloat16", "lora")
CPU_WIDTH = 1448
DEVICE_WIDTH = 768
STEPS = 8  # a collective has formed and overlap has begun by then


def peaks(folder: Path, name: str = "*") -> list[tuple[int, ...]]:
    """Return the rows that the processes called `name` have logged: a step, its peak, and the trained bytes."""
    lines = (line for path in folder.glob(f"{name}.peaks") for line in path.read_text().split("\n")[:-1])
    return [tuple(map(int, line.split())) for line in lines]


def reference(launcher: tuple[str, ...], kind: str, device: str, width: int, folder: Path) -> tuple[int, ...]:
    """Run the workload without orch, and return the row with the highest peak."""
    folder.mkdir()
    code, output = run([*launcher, str(SCRIPT), kind, device, str(width), "4", str(folder)], folder)
    if code:
        raise RuntimeError(f"{launcher} ended with {code}:\n{output[-4000:]}")
    return max(peaks(folder), key=lambda row: row[1])


def on_cpus(kind: str, folder: Path) -> dict[str, float]:
    _, ddp, _ = reference((*TORCHRUN, "--nproc-per-node", "2"), kind, "cpu", CPU_WIDTH, folder / "ddp")
    arguments = kind, "cpu", str(CPU_WIDTH), "100000", str(folder)
    with LiveJob(folder, SCRIPT, *arguments, workers=2, shards=None) as job:
        job.until("the steps", lambda: len(peaks(folder)) >= 2 * STEPS, HANG_S)
    return {"undisturbed": max(row[1] for row in peaks(folder) if row[0] < STEPS) / ddp}


def on_the_device(kind: str, folder: Path) -> dict[str, float]:
    _, plain, trained = reference((sys.executable,), kind, "fake", DEVICE_WIDTH, folder / "plain")
    arguments = (kind, "fake", str(DEVICE_WIDTH), "100000", str(folder))
    options = ["--checkpoint-every", str(STEPS + 4)]  # a time would yield to the limit on pauses for copies
    with LiveJob(folder, SCRIPT, *arguments, workers=3, shards=None, options=options) as job:

        def step() -> int:
            return max((row[0] for row in peaks(folder, "w0.1")), default=0)

        job.until("the steps", lambda: step() >= STEPS, HANG_S)
        calm = step()
        saved = len([*job.home.glob("**/manifest.json")])
        job.until("a checkpoint", lambda: len([*job.home.glob("**/manifest.json")]) > saved, HANG_S)
        killed = step()
        job.kill_worker("w2.1")
        job.wait_settled(3)
        joined = step()
        job.until("the steps after the join", lambda: step() >= joined + 5, HANG_S)
    phases = {"undisturbed": range(calm), "checkpoint": range(calm, killed + 1), "death": range(killed, joined + 6)}
    rows = peaks(folder)
    return {name: max(row[1] for row in rows if row[0] in steps) / (plain + trained) for name, steps in phases.items()}


def main() -> None:
    measures = {"cpu": on_cpus, "device": on_the_device}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=measures, default=[*measures])
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--json", action="store_true", help="print JSON instead of lines")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is ended
    result: dict[str, dict[str, dict[str, float]]] = {}
    for where in options.only:
        for kind in options.kinds:
            with tempfile.TemporaryDirectory() as folder:
                ratios = {phase: round(ratio, 3) for phase, ratio in measures[where](kind, Path(folder)).items()}
            result.setdefault(where, {})[kind] = ratios
            text = ", ".join(f"{phase} {ratio:.2f}" for phase, ratio in ratios.items())
            print(f"{where}, {kind}, times DDP's peak: {text}", file=sys.stderr if options.json else sys.stdout)
    if options.json:
        print(json.dumps(result, indent=2))


if __name__ == "__main__":
    main()
