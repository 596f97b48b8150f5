"""The script behind the manual's pictures: `python plugins/dashboard_panel/tests/pictures.py FOLDER [SCENE ...]`."""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, closing
from pathlib import Path

from browser import CHARTS, Tab, chromium
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_demo.command import load, play
from orch_demo.scenario_context import Stage
from orch_testing.live import LiveJob, run_job

TREE = Path(__file__).parents[3]
WIDTH, HEIGHT, MORNING_HEIGHT = 1500, 760, 580
SETTLED_MS = 1500  # for the charts to follow a change of the layout or the theme
TRAINING_S = 20.0  # before the kill, and after it
EPOCHS = 60  # The README's job must still be training when its picture is taken, on a fast machine too.


def take(address: str, target: Path, *names: str) -> None:
    """Save a picture of each of the pages `names` in both themes. "morning" is the top of the Overview."""
    with chromium() as browser:
        height = MORNING_HEIGHT if "morning" in names else HEIGHT
        tab = Tab(browser.new_page(viewport={"width": WIDTH, "height": height}), address)
        tab.page.goto(address)
        for name in names:
            tab.show("overview" if name == "morning" else name)
            if name == "incidents":
                tab.page.locator(".incident", has_text="worker lost").locator("a.title").first.click()
            if name == "traces":
                tab.page.locator("#traced_recoveries a").first.click()
                tab.page.locator("#trace a.span", has_text="redo").first.click()
            for theme in ("dark",) if name == "runs" else ("dark", "light"):
                tab.page.emulate_media(color_scheme=theme)
                tab.page.mouse.move(0, 0)
                tab.page.evaluate("scrollTo(0, 0)")
                tab.page.wait_for_timeout(SETTLED_MS)
                tab.page.screenshot(path=target / f"{name}-{theme}.png", full_page=name not in ("morning", "overview"))
        tab.close()


def overview(folder: Path, target: Path) -> None:
    script, options = folder / "train.py", ["--dashboard", "--dashboard-port", "0", "--checkpoint-every", "15s"]
    source = re.findall(r"```python\n(.*?)```", (TREE / "README.md").read_text(), re.DOTALL)[0]
    script.write_text(re.sub(r"epochs\(\d+\)", f"epochs({EPOCHS})", source))
    with LiveJob(folder, script, name="train", shards=3, options=options) as job:
        job.wait_step(1)
        time.sleep(TRAINING_S)
        job.kill_worker("w1.1")
        time.sleep(TRAINING_S)
        take(json.loads((job.home / job.name / "dashboard.json").read_text())["visit"], target, "overview")


def simulated(_: Path, target: Path) -> None:
    command = [sys.executable, str(Path(__file__).with_name("synthetic.py")), "--accelerators"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        take(server.stdout.readline().strip(), target, *(name for name in CHARTS if name not in ("overview", "logs")))


def morning(folder: Path, target: Path) -> None:
    assert play(load()["night"], Stage(folder, short=True)) == 0
    dashboard = DashboardProcess(JobName("night"), folder / "night" / ".orch" / "night", 0)
    with chdir(folder / "night"), closing(dashboard):  # the page shows commands relative to the working directory
        take(dashboard.start(), target, "morning")


def runs(folder: Path, target: Path) -> None:
    for name, rate in {"low": "0.001", "middle": "0.004", "high": "0.02"}.items():
        death = {"ORCH_FAILPOINTS": "outer-body:120:kill@w0.1"} if name == "high" else {}
        script = TREE / "tests/scripts/logs_values.py"
        assert run_job(folder, script, "--lr", rate, "--epochs=12", name=name, workers=2, shards=2, env=death).code == 0
    with closing(DashboardProcess(JobName("high"), folder / "home" / "high", 0)) as dashboard:
        dashboard.start()
        take(f"{dashboard.addresses['all_jobs']}&job=low&job=middle&job=high", target, "runs")


def main() -> None:
    scenes = {scene.__name__: scene for scene in (overview, simulated, morning, runs)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("scenes", nargs="*", help=f"default: {' '.join(scenes)}")
    given = parser.parse_args()
    for name in given.scenes or scenes:
        with tempfile.TemporaryDirectory() as folder:
            scenes[name](Path(folder), given.folder.absolute())


if __name__ == "__main__":
    main()
