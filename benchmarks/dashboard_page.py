"""Benchmark of the dashboard's pages in Debian's Chromium: load times, CPU time per viewer, delays and memory.

    python benchmarks/dashboard_page.py [--simulated WORKERS] [--visits 50] [--watch 20] [--stay SECONDS] [--json]

The job is examples/digits on three workers, which keep all cores busy, or a simulated one. Each visit has an empty
cache. CPU time and memory are those of the dashboard and its child processes. A slow browser gets fewer updates, so
their rate is reported beside the CPU time. `--stay` only measures the memory while one tab is open.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from playwright.sync_api import Browser

from orch_testing.live import LiveJob
from orch_testing.polling import wait_until

TREE = Path(__file__).parents[1]
TESTS = TREE / "plugins" / "dashboard_panel" / "tests"
sys.path.insert(0, str(TESTS))
from browser import CHROMIUM, MISSING, NEWEST_X, Tab, chromium  # noqa: E402

TARGETS = {"first_visit_s": 8, "later_visit_s": 3, "kill_shown_s": 2, "cores_for_1": 0.1, "cores_for_5": 0.3}
TARGETS |= {"memory_after_visits": 1.1, "memory_after_stay": 1.1}
FREED_S = 6.0
WARM_S = 60.0
IDLE_CORES = 0.1
UPDATES = "() => [...Bokeh.documents[0].all_models].find(model => 'painted' in model)?.painted ?? 0"


@contextmanager
def dashboard(simulated: int) -> Iterator[tuple[str, psutil.Process, LiveJob | None]]:
    if simulated:
        script = TESTS / ("large_job.py" if simulated > 64 else "synthetic.py")
        words = [sys.executable, str(script), "--workers", str(simulated)]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            assert child.stdout is not None
            yield child.stdout.readline().strip(), psutil.Process(child.pid), None
        return
    script = TREE / "examples/digits/train.py"
    options = ["--dashboard", "--dashboard-port", "0"]
    with tempfile.TemporaryDirectory() as home, LiveJob(Path(home), script, "--epochs=99999", options=options) as job:
        job.wait_step(200)
        addresses = json.loads((job.home / job.name / "dashboard.json").read_text())
        yield addresses["visit"], psutil.Process(addresses["pid"]), job


def await_idle_browser() -> None:
    """Wait until Chromium has built a new window. That takes a second of CPU time, and is no part of a visit."""
    chrome = next(one for one in psutil.Process().children(recursive=True) if one.name() == "chromium")
    wait_until(lambda: cores(chrome, 0.3) < IDLE_CORES, "an idle browser", timeout_s=60, interval_s=0)


def visit(browser: Browser, address: str) -> tuple[Tab, float]:
    """Open the Overview, and return how long it took until the charts of its first screen were visible."""
    tab = Tab(browser.new_page(), address)
    if len(browser.contexts) == 1:  # other tabs keep the browser busy
        await_idle_browser()
    began = time.monotonic()
    tab.page.goto(address)
    tab.page.wait_for_function("() => document.documentElement.dataset.ready")  # a locator looks only twice a second
    took_s = time.monotonic() - began
    assert tab.page.locator("canvas").first.is_visible()
    return tab, took_s


def memory_mib(server: psutil.Process) -> float:
    return float(sum(one.memory_info().rss for one in (server, *server.children(recursive=True))) / 2**20)


def cores(server: psutil.Process, seconds: float) -> float:
    before = cpu_s(server)
    time.sleep(seconds)
    return sum(used - before.get(pid, 0) for pid, used in cpu_s(server).items()) / seconds


def cpu_s(parent: psutil.Process) -> dict[int, float]:
    found = {}
    for one in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            found[one.pid] = sum(one.cpu_times()[:2])
    return found


def visits(browser: Browser, address: str, server: psutil.Process, count: int) -> dict[str, float]:
    took_s = []
    whole_s = []
    memory = []
    for number in (2, count):
        for _ in range(number):
            tab, seconds = visit(browser, address)
            shown_at = time.monotonic()
            wait_until(
                tab.page.locator(".card-phase_times canvas").count, "the last chart", timeout_s=60, interval_s=0.1
            )
            whole_s.append(seconds + time.monotonic() - shown_at)
            tab.close()
            took_s.append(seconds)
        time.sleep(FREED_S)
        memory.append(memory_mib(server))
    found = {"first_visit_s": took_s[0], "later_visit_s": statistics.median(took_s[1:])}
    found["later_whole_page_s"] = statistics.median(whole_s[1:])
    return found | {"memory_mib": memory[0], "memory_after_visits": memory[1] / memory[0]}


def viewers(browser: Browser, address: str, server: psutil.Process, seconds: float, idle: float) -> dict[str, float]:
    found: dict[str, float] = {}
    tabs: list[Tab] = []
    for count in (1, 5):
        tabs += [visit(browser, address)[0] for _ in range(count - len(tabs))]
        tabs[-1].is_drawn("phase_times")  # building the page is part of the visit
        before = tabs[0].page.evaluate(UPDATES)
        began = time.monotonic()
        found[f"cores_for_{count}"] = cores(server, seconds) - idle
        found[f"updates_per_s_for_{count}"] = (tabs[0].page.evaluate(UPDATES) - before) / (time.monotonic() - began)
    for tab in tabs:
        tab.close()
    return found


def kills(tab: Tab, job: LiveJob) -> dict[str, float]:
    delays_s = []
    ages_s = []
    for _ in range(7):
        tab.moves("phase_times")
        ages_s.append(-tab.page.evaluate(NEWEST_X, "phase_times") / 1000 + time.time())
    for worker in ("w0.1", "w1.1", "w2.1"):
        job.wait_settled(3)
        job.kill_worker(worker)
        began = time.monotonic()
        event = tab.page.locator("#page-overview .events", has_text=f"{worker} was killed")
        wait_until(event.count, "the event", timeout_s=60, interval_s=0.1)  # Playwright would look only twice a second
        delays_s.append(time.monotonic() - began)
    tab.close()
    found = {"kill_shown_s": statistics.median(delays_s), "kill_shown_max_s": max(delays_s)}
    return found | {"step_shown_s": statistics.median(ages_s)}


def stay(tab: Tab, server: psutil.Process, seconds: float) -> dict[str, float]:
    tools = tab.page.context.new_cdp_session(tab.page)
    memory = []
    heap = []
    for wait_s in (WARM_S, seconds):
        tab.page.wait_for_timeout(1000 * wait_s)
        tools.send("HeapProfiler.collectGarbage")
        memory.append(memory_mib(server))
        heap.append(tools.send("Runtime.getHeapUsage")["usedSize"] / 2**20)
    tab.moves("loss", "evaluated")
    found = {"memory_mib": memory[0], "memory_after_stay": memory[1] / memory[0], "updates": tab.page.evaluate(UPDATES)}
    return found | {"browser_heap_mib": heap[0], "browser_heap_after_stay": heap[1] / heap[0]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--simulated", type=int, default=0, metavar="WORKERS")
    parser.add_argument("--visits", type=int, default=50)
    parser.add_argument("--watch", type=float, default=20.0, help="seconds for each number of viewers")
    parser.add_argument("--stay", type=float, default=0.0, help="seconds")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if CHROMIUM is None:
        print(MISSING, file=sys.stderr)
        return 77  # by which `make bench` knows that something is not installed
    with dashboard(options.simulated) as (address, server, job), chromium() as browser:
        if options.stay:
            found = stay(visit(browser, address)[0], server, options.stay)
        else:
            found = {"cores_unwatched": cores(server, options.watch), "memory_unwatched_mib": memory_mib(server)}
            found |= visits(browser, address, server, options.visits)
            found |= viewers(browser, address, server, options.watch, found["cores_unwatched"])
            found |= kills(visit(browser, address)[0], job) if job else {}
    result = {"version": 2, "cores": os.cpu_count()} | {key: round(value, 3) for key, value in found.items()}
    print(json.dumps(result) if options.json else "\n".join(f"{key}: {value}" for key, value in result.items()))
    return int(any(found.get(key, 0) > most for key, most in TARGETS.items()))


if __name__ == "__main__":
    sys.exit(main())
