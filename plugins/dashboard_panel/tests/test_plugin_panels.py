"""A browser test of plugins' cards and pages, in a tab that outlives its dashboard."""

import re
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from browser import CHROMIUM, MISSING, Tab, chromium
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from tests.support.recorded_jobs import finished_job

MANUAL = Path(__file__).parents[3] / "docs/reference/dashboard/extending.md"
TAG = "<img src=x onerror=console.error(1)>"
COUNTER = """
import gc
from orch_core.hookspecs import hookimpl
from orch_dashboard_panel.pages import Card

def sessions(job):
    from orch_dashboard_panel.pages.app import App
    return str(sum(type(referrer) is App for referrer in gc.get_referrers(App)))

@hookimpl
def orch_make_live_panel():
    return Card("Sessions", sessions)
"""

WIDGETS = """
import pandas as pd, panel as pn
from bokeh.plotting import figure
from orch_core.hookspecs import hookimpl
from orch_dashboard_panel.pages import Card, Page

@hookimpl
def orch_make_live_panel():
    plot, slider = figure(name="own", height=200, title="Title"), pn.widgets.IntSlider(label="Rows", end=5)
    plot.line([0, 1], [0, 1])
    table = Card("Table", lambda job: pd.DataFrame({"a": [1, 2, 3]}), controls=[slider])
    return Page("Widgets", table, Card("Figure", lambda job: plot))
"""

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason=MISSING)]


def install_panels(site: Path) -> None:
    """Install the generated package, the manual's example and a plugin that cannot be imported, as pip would."""
    words = [sys.executable, "-m", "orch_core.cli.main", "plugins", "new", "panel", "mine", "--dir", str(site)]
    subprocess.run(words, check=True)
    (site / "costs.py").write_text(re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)[0])
    entries = tomllib.loads((site / "pyproject.toml").read_text())["project"]["entry-points"]["orch.panel"]
    (site / "counter.py").write_text(COUNTER)
    (site / "widgets.py").write_text(WIDGETS)
    entries |= {"costs": "costs", "widgets": "widgets", "counter": "counter", "missing": "no_such_module"}
    (info := site / "mine-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: mine\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[orch.panel]\n" + "".join(f"{a} = {b}\n" for a, b in entries.items()))


def test_plugins_add_cards_and_pages_and_a_tab_recovers_when_the_server_returns(tmp_path, monkeypatch):
    folder = finished_job(tmp_path / "home", "demo", {"loss": [2.0, 1.0, 0.5], TAG: [1.0, 2.0, 3.0]})
    install_panels(tmp_path / "site")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    with chromium() as browser:
        with closing(DashboardProcess(JobName("demo"), folder, 0)) as dashboard:
            tab = Tab(page := browser.new_page(), dashboard.start())
            tab.open()
            tab.is_drawn("perplexity")
            expect(page.locator("p.failed")).to_contain_text("no_such_module")
            expect(page.locator("a.tile")).to_contain_text(TAG)
            tab.show("plugin_widgets")
            expect(page.locator(".bk-slider-title", has_text="Rows")).to_have_css("color", "rgb(132, 148, 167)")
            row = page.locator(".panel-df tbody tr").first
            expect(row).to_have_css("color", "rgb(230, 237, 243)")
            expect(row).to_have_css("background-color", "rgba(0, 0, 0, 0)")  # the dark page shows through
            assert page.evaluate("Bokeh.documents[0].get_model_by_name('own').background_fill_color") is None
            tab.show("plugin_costs")
            expect(page.locator("#repeated")).to_have_text("demo has repeated 0 steps.")
            expect(page.locator("img")).to_have_count(0)
            assert tab.faults == []
        expect(page.locator("#closed")).to_be_visible()
        with closing(DashboardProcess(JobName("demo"), folder, urlsplit(tab.address).port)) as dashboard:
            assert dashboard.start().partition("?")[0] == tab.address
            expect(page.locator("#closed")).to_be_hidden()
            expect(page.locator("#repeated")).to_have_text("demo has repeated 0 steps.")
            tab.is_drawn("best_loss")


@pytest.mark.thorough
def test_the_session_of_a_closed_tab_is_freed(tmp_path, monkeypatch):
    folder = finished_job(tmp_path / "home", "demo", {"loss": [2.0, 1.0]})
    install_panels(tmp_path / "site")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    with chromium() as browser, closing(DashboardProcess(JobName("demo"), folder, 0)) as dashboard:
        address = dashboard.start()
        tabs = [Tab(browser.new_page(), address) for _ in range(3)]
        for tab in tabs:
            tab.open()
        expect(tabs[2].page.locator("#sessions")).to_have_text("3")
        tabs[1].page.close()
        expect(tabs[2].page.locator("#sessions")).to_have_text("2")
