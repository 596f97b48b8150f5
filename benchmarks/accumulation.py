"""Benchmark of gradient accumulation over eight micro-batches, under orch and under torchrun, on a narrow link.

    python benchmarks/accumulation.py [--pairs 3] [--steps 10] [--mbit 1000] [--only NAME ...] [--json]

Each form runs on two simulated hosts, in turns with DistributedDataParallel. The ratios are orch's bytes per optimizer
step, its steps per second and a worker's peak memory, each divided by DDP's. This needs root, `ip` and `tc`.
"""

import argparse
import json
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from slow_link import SlowLink

from orch_testing.netns import why_not

SCRIPT = str(Path(__file__).parent / "workloads" / "accumulating_mlp.py")
FORMS = ("own", "accelerate", "trainer", "lightning")
HANG_S = 300.0
NOT_HERE = 77


def measure(form: str, options: argparse.Namespace, *, on_orch: bool) -> dict[str, float]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, ExitStack() as stack:
        folder, script = Path(name), [SCRIPT, form, str(options.steps)]
        link = SlowLink(stack, folder, options.mbit)
        flags = [] if form == "own" else ["--per-worker-batches"]
        (link.orch([*flags, *script]) if on_orch else link.torchrun(script)).wait(HANG_S)
        if not (folder / "result.json").exists():
            raise RuntimeError(f"{form} has given no result:\n{(folder / 'output').read_text()[-4000:]}")
        found: dict[str, float] = json.loads((folder / "result.json").read_text())
    print(f"{form}, {'orch' if on_orch else 'torchrun'}: {found}", file=sys.stderr)
    return found


def compare(form: str, options: argparse.Namespace) -> dict[str, float]:
    pairs = []
    for number in range(options.pairs):
        found = {one: measure(form, options, on_orch=one) for one in sorted((False, True), reverse=bool(number % 2))}
        ratios = {name: found[True][name] / found[False][name] for name in found[True]}
        pairs.append({"bytes": ratios["bytes"], "speed": 1 / ratios["seconds"], "memory": ratios["memory"]})
    return {name: round(statistics.median(pair[name] for pair in pairs), 3) for name in pairs[0]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--mbit", type=int, default=1000)
    parser.add_argument("--only", nargs="+", choices=FORMS, default=FORMS, metavar="NAME")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if why := why_not():
        print(why, file=sys.stderr)
        return NOT_HERE
    rows = {form: compare(form, options) for form in options.only}
    lines = (f"{form:11}" + "".join(f"  {name} {one:.2f}" for name, one in row.items()) for form, row in rows.items())
    print(json.dumps({"version": 1, "mbit": options.mbit, "ratios": rows}) if options.json else "\n".join(lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
