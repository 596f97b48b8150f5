"""Benchmark of the Runs page with 200 jobs, of which one has a million steps: its load time and its server's memory.

    python benchmarks/runs_page.py [--visits 50] [--json]

Starts `orch dashboard`, and opens the page in Debian's Chromium as soon as its address is printed, with the long job
selected. Each visit has an empty cache. Memory is read when all sessions have been freed: after a few visits, and after
`--visits` more. Targets: 5 s until the charts are drawn, and 10 % more memory.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "plugins" / "dashboard_panel" / "tests"))
from browser import CHROMIUM, MISSING, Tab, chromium
from tests.support.recorded_jobs import STARTED_AT, finished_job

JOBS = 200
SHORT_STEPS = 2000
LONG_STEPS = 1_000_000
FIRST_VISITS = 5
FREED_S = 10.0
READY_S = 5.0
GROWTH = 1.1


def write_jobs(home: Path) -> None:
    random = np.random.default_rng(0)
    for number in range(JOBS):
        steps = SHORT_STEPS if number else LONG_STEPS
        loss = 2 / np.sqrt(1 + 50 * np.arange(steps) / steps) * random.lognormal(0, 0.1, steps)
        values = {"loss": loss.tolist(), "accuracy": np.exp(-loss).tolist()}
        finished_job(home, f"job-{number}", values, "--lr", str(number / 1000), started_at=STARTED_AT + number)


def memory_mib(pid: int) -> float:
    """Return the resident memory of a process and its descendants."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    children = [int(word) for file in Path(f"/proc/{pid}/task").glob("*/children") for word in file.read_text().split()]
    return pages * os.sysconf("SC_PAGESIZE") / 2**20 + sum(map(memory_mib, children))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--visits", type=int, default=50)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if CHROMIUM is None:
        print(MISSING, file=sys.stderr)
        return 77  # by which `make bench` knows that something is not installed
    ready_s: list[float] = []
    memory: list[float] = []
    words = [sys.executable, "-m", "orch_core.cli.main", "dashboard", "--port", "0", "--job", "job-0"]
    with tempfile.TemporaryDirectory() as home, chromium() as browser:
        write_jobs(Path(home))
        with subprocess.Popen(words, env={**os.environ, "ORCH_HOME": home}, stdout=subprocess.PIPE, text=True) as child:
            try:
                assert child.stdout is not None
                child.stdout.readline()
                link = json.loads(Path(home, "job-0", "dashboard.json").read_text())["all_jobs"]
                for count in (FIRST_VISITS, options.visits):
                    for _ in range(count):
                        tab = Tab(browser.new_page(), link)
                        began = time.monotonic()
                        tab.page.goto(link)
                        tab.page.wait_for_selector("html[data-ready=yes] canvas")
                        ready_s.append(time.monotonic() - began)
                        tab.close()
                        print(f"ready after {ready_s[-1]:.2f} s", file=sys.stderr, flush=True)
                    time.sleep(FREED_S)
                    memory.append(memory_mib(child.pid))
            finally:
                child.terminate()
    result = {
        "version": 1,
        "load": round(os.getloadavg()[0], 1),
        "first_ready_s": round(ready_s[0], 2),
        "ready_median_s": round(statistics.median(ready_s), 2),
        "memory_before_mib": round(memory[0]),
        "memory_after_mib": round(memory[1]),
    }
    print(json.dumps(result) if options.json else "\n".join(f"{key}: {value}" for key, value in result.items()))
    return 0 if ready_s[0] <= READY_S and memory[1] <= GROWTH * memory[0] else 1


if __name__ == "__main__":
    sys.exit(main())
