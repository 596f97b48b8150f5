"""Benchmark of streams: step time compared with map-style datasets, and the time to seek on `--resume`.

    python benchmarks/streams.py [--workers 2] [--epochs 5] [--widths 24 490] [--samples 10000000] [--json]

One job reads the same in-memory tensors in turn as a stream, as a dataset with `__getitem__`, and as a TensorDataset,
from which orch fetches a whole pass at once. Other jobs stop after `--samples` samples and are resumed.
"""

import argparse
import json
import os
import re
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from orch_testing.live import LiveJob

WORKLOADS = Path(__file__).parent / "workloads"
HANG_S = 600.0


def output(folder: Path, script: str, *arguments: object, **options: Any) -> str:
    with LiveJob(folder, WORKLOADS / script, *map(str, arguments), shards=None, **options) as job:
        ended = job.finish(HANG_S)
    if ended.code != 0:
        raise RuntimeError(f"the job ended with {ended.code}:\n{ended.output[-4000:]}")
    return ended.output


def speeds(width: int, folder: Path, options: argparse.Namespace) -> dict[str, float]:
    print(f"steps, width {width}", file=sys.stderr)
    output(folder, "stream_vs_map_dataset.py", width, options.epochs, folder / "medians", workers=options.workers)
    steps = json.loads((folder / "medians").read_text())
    ours = steps.pop("stream")
    ratios = {name: [o / m for o, m in zip(theirs, ours, strict=True)] for name, theirs in steps.items()}
    return {"width": width, **{f"beside_{name}": round(statistics.median(one), 3) for name, one in ratios.items()}}


def resume(by: str, folder: Path, samples: int) -> dict[str, Any]:
    print(f"resuming by {by}", file=sys.stderr)
    output(folder, "number_stream.py", by, samples, workers=1)
    said = output(folder, "number_stream.py", by, samples + 10_000, workers=1, options=["--resume"])
    [(first, seconds)] = re.findall(r"sample (\d+) after ([\d.]+) s", said)
    return {"by": by, "first_sample": int(first), "seconds": float(seconds)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--widths", type=int, nargs="+", default=[24, 490], help="of the model: 24 has 4 k parameters")
    parser.add_argument("--samples", type=int, default=10_000_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        rows = [speeds(width, Path(name) / str(width), options) for width in options.widths]
        resumes = [resume(by, Path(name) / by, options.samples) for by in ("state", "count")]
    result = {"version": 1, "cores": os.cpu_count(), "workers": options.workers, "speeds": rows, "resumes": resumes}
    print(json.dumps(result) if options.json else "\n".join(map(str, [*rows, *resumes])))
    return 0


if __name__ == "__main__":
    sys.exit(main())
