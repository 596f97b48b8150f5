"""Benchmark of what large data sets, and large objects in the script, cost. It needs about 3 GB of memory.

    python benchmarks/real_data.py [--only NAME ...] [--pairs 9] [--rows 100000000] [--json]

    reading  the time in which run.loader() reads a Hugging Face data set, divided by a DataLoader's
    unused   the median step of two workers under the Trainer with 1,000 unused objects, divided by that without them
    kept     the same for a script with orch's own API and a kept list of 100,000 numbers
    order    the time of a stable argsort that gives an epoch's order of --rows samples, divided by orch's time

The two sides alternate, and a ratio is the median over the pairs. `order` has one pair.
"""

import argparse
import json
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import chdir
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

import orch_core as orch
from orch_runtime.protocol.sharding.sample_order import epoch_order
from orch_testing.live import LiveJob

SCRIPT = Path(__file__).parent / "workloads" / "held_data.py"
PARTS = ("reading", "unused", "kept", "order")
HANG_S = 600.0
BATCH = 64


def reading(pairs: int, folder: Path) -> dict[str, float]:
    import datasets

    ids = np.random.default_rng(0).integers(0, 50_000, (4096, 128))
    table = datasets.Dataset.from_dict({"input_ids": ids, "attention_mask": ids > 0, "label": ids[:, 0]})
    figures = {}
    with chdir(folder):
        run = orch.init()
        for name, data in (("python", table), ("torch", table.with_format("torch"))):
            loaders: tuple[Any, Any] = run.loader(data, BATCH, shuffle=True), DataLoader(data, BATCH, shuffle=True)
            times = [[*map(epoch_s, loaders)] for _ in range(pairs)]
            figures[f"{name}_format_ratio"] = statistics.median(ours / theirs for ours, theirs in times)
    return figures


@torch.no_grad()
def epoch_s(loader: Iterable[Any]) -> float:
    began = time.perf_counter()
    for _ in loader:
        pass
    return time.perf_counter() - began


def held_data(kind: str, pairs: int, folder: Path) -> dict[str, float]:
    result = folder / "medians.json"
    with LiveJob(folder, SCRIPT, kind, str(pairs), str(result), workers=2, shards=None) as job:
        ended = job.finish(HANG_S)
    if ended.code:
        raise RuntimeError(f"the job ended with {ended.code}:\n{ended.output[-4000:]}")
    medians = json.loads(result.read_text())
    ratios = [held / plain for plain, held in zip(medians[::2], medians[1::2], strict=True)]
    return {"plain_step_ms": 1000 * statistics.median(medians[::2]), "ratio": statistics.median(ratios)}


def order(rows: int) -> dict[str, float]:
    def by_argsort() -> Any:
        return np.argsort(np.random.Philox(key=np.array([7, 0], np.uint64)).random_raw(rows), kind="stable")

    ours, ours_s, ours_mb = measured(lambda: epoch_order(7, 0, rows))
    theirs, theirs_s, theirs_mb = measured(by_argsort)
    if not np.array_equal(ours, theirs):
        raise RuntimeError("the two orders differ")
    return {"seconds": ours_s, "speed": theirs_s / ours_s, "peak_mb": ours_mb, "argsort_peak_mb": theirs_mb}


def measured[T](work: Callable[[], T]) -> tuple[T, float, float]:
    """Return the result of `work`, its seconds, and the MB by which it has raised this process's memory at most."""
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before_mb = status_mb("VmRSS")
    began = time.perf_counter()
    result = work()
    return result, time.perf_counter() - began, status_mb("VmHWM") - before_mb


def status_mb(field: str) -> float:
    [kib] = re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())
    return int(kib) * 1024 / 1e6


def measure(part: str, options: argparse.Namespace) -> dict[str, float]:
    print(f"measuring {part}", file=sys.stderr)
    with tempfile.TemporaryDirectory() as name:
        if part == "order":
            figures = order(options.rows)
        elif part == "reading":
            figures = reading(options.pairs, Path(name))
        else:
            figures = held_data(part, options.pairs, Path(name))
    return {key: round(value, 3) for key, value in figures.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, metavar="NAME")
    parser.add_argument("--pairs", type=int, default=9)
    parser.add_argument("--rows", type=int, default=100_000_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    # Reading comes last, because orch.init() starts threads in this process.
    results = {part: measure(part, options) for part in sorted(options.only, key="reading".__eq__)}
    lines = (f"{part}: {figures}" for part, figures in results.items())
    print(json.dumps({"version": 1, **results}) if options.json else "\n".join(lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
