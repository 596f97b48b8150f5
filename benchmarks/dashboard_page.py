"""Benchmark of the dashboard page's load time, and of the delay until new data appears in the browser.

    python benchmarks/dashboard_page.py [--visits 5] [--watch 20] [--json]

Opens the synthetic job's page in Debian's Chromium repeatedly with an empty cache. Then one tab stays open and records
the age of each new bar of the step timeline when it is ready to paint. That age includes up to one export interval.
Targets: 3 s until the page shows the REST data, and 1 s for a bar.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "plugins" / "dashboard_panel" / "tests"))
from browser import CHROMIUM, MISSING, NEWEST_X, Tab, chromium

SYNTHETIC = Path(sys.path[0]) / "synthetic.py"
READY_S, VISIBLE_S = 3.0, 1.0
WATCH = f"""seconds => new Promise(done => {{
  const newest = {NEWEST_X}, ages = [], end = Date.now() + 1000 * seconds
  let before = newest("gantt")
  const look = () => {{
    const now = Date.now(), at = newest("gantt")
    if (at > before) {{ ages.push(now - at); before = at }}
    now < end ? requestAnimationFrame(look) : done(ages)
  }}
  look()
}})"""


@contextmanager
def synthetic() -> Iterator[str]:
    words = [sys.executable, str(SYNTHETIC)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        assert child.stdin is not None
        yield child.stdout.readline().strip()
        child.stdin.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--visits", type=int, default=5)
    parser.add_argument("--watch", type=float, default=20.0, help="seconds")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if CHROMIUM is None:
        print(MISSING, file=sys.stderr)
        return 77  # by which `make bench` knows that something is not installed
    ready_s: list[float] = []
    with synthetic() as address, chromium() as browser:
        for _ in range(options.visits):
            tab = Tab(browser.new_page(), address)
            began = time.monotonic()
            tab.open()
            ready_s.append(time.monotonic() - began)
            tab.close()
            print(f"ready after {ready_s[-1]:.2f} s", file=sys.stderr, flush=True)
        tab = Tab(browser.new_page(), address)
        tab.open()
        ages_s = [age / 1000 for age in tab.page.evaluate(WATCH, options.watch)]
        tab.close()
    result: dict[str, Any] = {
        "version": 1,
        "cores": os.cpu_count(),
        "ready_median_s": round(statistics.median(ready_s), 2),
        "ready_max_s": round(max(ready_s), 2),
        "visible_median_s": round(statistics.median(ages_s), 2),
        "visible_p95_s": round(statistics.quantiles(ages_s, n=20)[-1], 2),
    }
    print(json.dumps(result) if options.json else "\n".join(f"{key}: {value}" for key, value in result.items()))
    return 0 if result["ready_median_s"] <= READY_S and result["visible_p95_s"] <= VISIBLE_S else 1


if __name__ == "__main__":
    sys.exit(main())
