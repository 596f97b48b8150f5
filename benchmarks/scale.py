"""How orch's costs grow with the number of workers: measured up to 1,024, and calculated up to 4,096.

    python benchmarks/scale.py [--only PART ...] [--workers N ...] [--json]

    jobs         measured     real jobs with a tiny model, on one host and on test hosts (scale_real_jobs.py)
    decide       measured     one decision of the leader, in its most expensive situation (scale_decide.py)
    stand-ins    measured     real coordinators that serve stand-in workers for a minute (scale_stand_ins.py)
    displays     measured     orch status, checkpoints and the dashboard for synthetic jobs (scale_displays.py)
    calculated   calculated   the times of a step's exchange and of a recovery (scale_calculated.py)

Each part has its own sizes, which `--workers` replaces, and its own script with more options. All of it takes about
ten minutes on two cores.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import scale_calculated
import scale_decide
import scale_displays
import scale_real_jobs
import scale_stand_ins


class Part(NamedTuple):
    kind: str
    sizes: tuple[int, ...]
    run: Callable[[int], Any]


def real_jobs(workers: int) -> dict[str, Any]:
    layouts = {"one_host": 0} | ({"hosts_of_four": 4} if workers <= 32 else {})
    return {name: scale_real_jobs.measure_job(workers, per_host) for name, per_host in layouts.items()}


PARTS = {
    "jobs": Part("measured", (4, 16, 32, 64), real_jobs),
    "decide": Part("measured", (1024,), scale_decide.decide_timings),
    "stand-ins": Part("measured", (1024,), scale_stand_ins.serve_stand_ins),
    "displays": Part("measured", (1024,), lambda workers: scale_displays.measure([workers])),
    "calculated": Part("calculated", scale_calculated.SIZES, scale_calculated.calculate),
}


def lines(value: Any, path: Sequence[str] = ()) -> Iterator[str]:
    """Yield one line for each figure in a nested result."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from lines(inner, (*path, str(key)))
    else:
        yield f"  {' '.join(path):64} {value}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=[*PARTS], metavar="PART")
    parser.add_argument("--workers", type=int, nargs="+", metavar="N")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.workers and "jobs" in options.only and max(options.workers) > 64:
        parser.error("real jobs on one machine have at most 64 workers: choose other parts with --only")
    results: dict[str, Any] = {"version": 1, "measured": {}, "calculated": {}}
    for name in options.only:
        part = PARTS[name]
        for workers in options.workers or part.sizes:
            print(f"{name}, {workers} workers ({part.kind})", file=sys.stderr if options.json else None, flush=True)
            found = results[part.kind].setdefault(name, {})[workers] = part.run(workers)
            if not options.json:
                print(*lines(found), sep="\n", flush=True)
    if options.json:
        print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
