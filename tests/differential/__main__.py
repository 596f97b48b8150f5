"""Run seeds of the differential test.

The exit code is 1 if a seed fails, or if over a tenth of at least 100 seeds end in a refusal or a stop.
"""

import argparse
import json
import os
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from tests.support import timeout_factor  # noqa: F401 - first, as its docstring explains

# isort: split
from tests.differential import cases, mutants, scripts
from tests.differential.runs import CRASHED, KILLED, RESUMED, UNDISTURBED
from tests.differential.verdicts import FAILED, OUTCOMES, REFUSED, STOPPED, examine
from tests.support import warm
from tests.support.cpu_time import CpuClock

EXCUSED_SHARE = 0.1
ENOUGH_SEEDS = 100  # to judge that share

Result = Mapping[str, Any]


def main() -> int:
    options = _parser().parse_args()
    seeds = sorted({seed for some in options.seeds for seed in some})
    if options.show:
        for seed in seeds:
            case = cases.draw(seed)
            print(f"# {_title(seed)}\n# {' '.join(idiom.name for idiom in case.idioms)}\n{scripts.compose(case)}")
        return 0
    clock, began = CpuClock(), time.monotonic()
    results = [result for seed, result in _held_before(options.results, options.mutant).items() if seed in seeds]
    for result in _run_all(sorted({*seeds} - {result["seed"] for result in results}), options):
        results.append(result)
        print(f"[{len(results)}/{len(seeds)}] {_describe(result)}", file=sys.stderr, flush=True)
        if options.results:
            options.results.parent.mkdir(parents=True, exist_ok=True)
            with options.results.open("a") as file:
                print(json.dumps(result), file=file)
    totals = _totals(results) | {"seconds": round(time.monotonic() - began), "cpu_seconds": round(clock.seconds())}
    lines = (f"{name.replace('_', ' ')}: {value}" for name, value in totals.items())
    print(json.dumps(totals | {"results": results}) if options.json else "\n".join(lines))
    return 0 if totals["holds"] else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.differential", description=__doc__)
    add = parser.add_argument
    add("seeds", nargs="*", type=_seeds, default=[range(200)], help="such as 7 or 0-39 (default: 0-199)")
    add("--jobs", type=_count, default=3, help="the number of seeds that run at once (default: 3)")
    add("--results", type=Path, metavar="FILE", help="append the results to FILE, and skip seeds that have held there")
    add("--json", action="store_true", help="print the totals and all results as JSON")
    modes = UNDISTURBED, KILLED, RESUMED, CRASHED
    add("--modes", nargs="+", choices=modes, default=modes, help="the runs under orch")
    add("--show", action="store_true", help="print the scripts and their faults instead of running them")
    add("--keep", type=Path, metavar="FOLDER", help="keep each seed's files and output in a new folder below FOLDER")
    add("--mutant", choices=mutants.MUTANTS, default="", help="put a fault back into orch, so that some seeds fail")
    return parser


def _seeds(text: str) -> range:
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if found is None or not (seeds := range(int(found[1]), int(found[2] or found[1]) + 1)):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a seed nor a range such as 0-39")
    return seeds


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def _held_before(path: Path | None, mutant: str) -> dict[int, Result]:
    """Return the newest result of each seed in a results file, unless that is a failure."""
    lines = path.read_text().splitlines() if path and path.exists() else []
    newest = {result["seed"]: result for result in map(json.loads, lines) if result["mutant"] == mutant}
    return {seed: result for seed, result in newest.items() if result["outcome"] != FAILED}


def _run_all(seeds: Sequence[int], options: argparse.Namespace) -> Iterator[Result]:
    """Run the seeds in threads, which share the templates, and yield each result as soon as it is there."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each worker compiles what it imports
    warm.install()
    pool = ThreadPoolExecutor(options.jobs)
    try:
        for future in as_completed([pool.submit(_run, seed, options) for seed in seeds]):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)
        warm.close()


def _run(seed: int, options: argparse.Namespace) -> Result:
    case, began, kept = cases.draw(seed), time.monotonic(), ""
    if options.keep:
        options.keep.mkdir(parents=True, exist_ok=True)
        kept = tempfile.mkdtemp(prefix=f"{seed}-", dir=options.keep)
    with tempfile.TemporaryDirectory() as scratch:
        verdict = examine(replace(case, mutant=options.mutant), Path(kept or scratch), options.modes)
    return {
        "seed": seed,
        "mutant": options.mutant,
        "kind": case.kind,
        "idioms": [idiom.name for idiom in case.idioms],
        "outcome": verdict.outcome,
        **asdict(verdict),
        "folder": kept,
        "seconds": round(time.monotonic() - began, 1),
    }


def _title(seed: int) -> str:
    case = cases.draw(seed)
    return f"seed {seed} ({case.kind}, kill {case.kill}, --min-workers {case.min_workers}, stop at {case.stop.number})"


def _describe(result: Result) -> str:
    lines = [f"{result['outcome']}: {_title(result['seed'])} in {result['seconds']} s {result['folder']}".rstrip()]
    for key, label in (("failures", "FAILED"), ("stopped", "stopped"), ("needless_warnings", "needless warning")):
        lines += [f"{label}, {finding}" for finding in result[key]]
    return "\n    ".join(filter(None, [*lines, result["refusal"]]))


def _totals(results: Sequence[Result]) -> dict[str, Any]:
    counts = Counter(result["outcome"] for result in results)
    limits = {name for name, idiom in cases.IDIOMS.items() if idiom.is_limit}
    excuses_too_many = len(results) >= ENOUGH_SEEDS and counts[STOPPED] + counts[REFUSED] > EXCUSED_SHARE * len(results)
    return {
        "seeds": len(results),
        **{outcome: counts[outcome] for outcome in OUTCOMES},
        "failed_seeds": sorted(result["seed"] for result in results if result["outcome"] == FAILED),
        "seeds_with_needless_warnings": sum(bool(result["needless_warnings"]) for result in results),
        "seeds_with_warnings_of_permitted_differences": sum(bool(result["permitted"]) for result in results),
        "seeds_with_a_known_limit": sum(not limits.isdisjoint(result["idioms"]) for result in results),
        "idioms_used": len({name for result in results for name in result["idioms"]}),
        "holds": not counts[FAILED] and not excuses_too_many,
    }


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
