"""A script that takes the docs' screenshots: `python plugins/dashboard_panel/tests/pictures.py FOLDER`.

The committed ones are in docs/reference/dashboard.

They show `synthetic.py --accelerators`. With `--morning FOLDER`, it instead takes one of the finished job that `orch
demo night` left in that folder.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page

from browser import CHARTS, chromium
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess

SYNTHETIC = Path(__file__).with_name("synthetic.py")
WIDTH, HEIGHT = 1600, 900
MORNING = 580  # height in pixels of the summary of a finished job
COMES_LATE = {"overview": '[data-chart="gantt"]:not(.empty)', "alerts": "#history tr"}  # on a busy machine
STOP_THEN = "what => document.querySelector(what) && (document.getElementById('pause').click(), true)"
SETTLED_MS = 2500  # time for charts to be redrawn after a layout change
READY_MS = 180_000.0


@contextmanager
def simulated() -> Iterator[str]:
    command = [sys.executable, str(SYNTHETIC), "--accelerators"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None and server.stdin is not None
        yield server.stdout.readline().strip()
        server.stdin.close()


@contextmanager
def ended(folder: Path) -> Iterator[str]:
    dashboard = DashboardProcess(JobName(folder.name), folder / ".orch" / folder.name, 0)
    try:
        yield dashboard.start()
    finally:
        dashboard.close()


def prepare(page: Page, name: str) -> None:
    """Navigate to the page `name` and make the clicks that its screenshot needs."""
    page.locator(f'nav a[href="#{name}"]').click()
    if name == "explore":
        page.locator("#query").fill("orch_train_loss_ratio")
        page.get_by_role("button", name="Show", exact=True).click()
    if name == "incidents":
        page.locator("#cards .incident", has_text="worker lost").first.click()
    page.wait_for_timeout(SETTLED_MS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--morning", type=Path)
    given = parser.parse_args()
    target = given.folder.absolute()
    if given.morning:
        os.chdir(given.morning)  # the page shows commands relative to the working directory
    with ended(Path.cwd()) if given.morning else simulated() as address, chromium() as browser:
        for theme in ("dark", "light"):
            page = browser.new_page(viewport={"width": WIDTH, "height": MORNING if given.morning else HEIGHT})
            page.goto(f"{address}?theme={theme}", timeout=READY_MS)
            page.wait_for_selector("html[data-ready=yes]", timeout=READY_MS)
            for name in ("overview",) if given.morning else CHARTS:
                prepare(page, name)
                if not given.morning and name in COMES_LATE:
                    page.wait_for_function(STOP_THEN, arg=COMES_LATE[name], timeout=READY_MS)
                file = target / f"{'morning' if given.morning else name}-{theme}.png"
                page.screenshot(path=file, full_page=not given.morning, timeout=READY_MS)
                print(file, flush=True)
                if page.locator("#pause").inner_text() == "Resume":
                    page.locator("#pause").click()
            page.close()


if __name__ == "__main__":
    main()
