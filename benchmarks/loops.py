"""Benchmark of an ordinary loop over `run.loader` against explicit loops that do the same work.

    python benchmarks/loops.py [--workers 2] [--shards S] [--epochs 120] [--widths 24 490] [--json]

One job alternates between the two by epoch, so temporary load slows both. Small models show the difference best,
because their steps are nearly all orch overhead. The `processor_` results use the CPU time of the script's thread,
which depends less on the machine's load.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from pathlib import Path

from orch_testing.live import LiveJob

SCRIPT = Path(__file__).parent / "workloads" / "loader_vs_explicit_loops.py"
HANG_S = 600.0


def measure(width: int, folder: Path, options: argparse.Namespace) -> dict[str, float]:
    file = folder / "medians"
    with LiveJob(
        folder, SCRIPT, str(width), str(options.epochs), str(file), workers=options.workers, shards=options.shards
    ) as job:
        ended = job.finish(HANG_S)
    if ended.code != 0:
        raise RuntimeError(f"the job ended with {ended.code}:\n{ended.output[-4000:]}")
    explicit, ordinary = (json.loads(file.read_text())[first::2] for first in (2, 3))  # the first of each warms up
    found: dict[str, float] = {"width": width}
    for number, what in enumerate(("", "processor_")):
        ours, others = ([epoch[number] for epoch in epochs] for epochs in (ordinary, explicit))
        found[f"{what}speed"] = round(statistics.median(o / m for m, o in zip(ours, others, strict=False)), 3)
        found[f"{what}ordinary_ms"] = round(1000 * statistics.median(ours), 3)
        found[f"{what}explicit_ms"] = round(1000 * statistics.median(others), 3)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--shards", type=int, help="one for each worker, as `orch run` has it")
    parser.add_argument("--epochs", type=int, default=120, help="half of them with each kind of loop")
    parser.add_argument("--widths", type=int, nargs="+", default=[24, 490], help="of the model: 24 has 4 k parameters")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        rows = [measure(width, Path(name) / str(width), options) for width in options.widths]
    result = {"version": 1, "cores": os.cpu_count(), "workers": options.workers, "loops": rows}
    print(json.dumps(result) if options.json else "\n".join(map(str, rows)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
