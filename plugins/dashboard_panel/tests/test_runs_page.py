"""Tests of the Runs page: real jobs in a real browser, who sees which jobs, users' panels, and the Python API."""

import csv
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urlsplit

import numpy as np
import panel as pn
import pytest
from bokeh.models import ColumnDataSource
from playwright.sync_api import Browser, Page, expect
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

import orch_jobs
from browser import CHROMIUM, MISSING, Tab, chromium, route
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_dashboard_panel.runs import compare, series, shared_job_cache
from orch_dashboard_panel.runs.chart import Chart
from orch_runtime.curves.file_format import run_folder
from orch_testing.live import LiveJob, run_job
from proxy import NAME, Proxy, proxied
from tests.support.recorded_jobs import STARTED_AT, finished_job

TREE = Path(__file__).parents[3]
SCRIPT = TREE / "tests" / "scripts" / "logs_values.py"
TAG = "<img src=x onerror=console.error(1)><script>"
DATA = "name => Bokeh.documents[0].get_model_by_name(name)?.data"
LINES = f"""name => {{
  const data = ({DATA})(name)
  return Object.fromEntries(data.label.map((job, i) => [job, Array.from(data.xs[i], (x, j) => [x, data.ys[i][j]])]))
}}"""
BROKEN = """
import panel as pn
from orch_core.hookspecs import hookimpl

@hookimpl
def orch_make_panel(jobs):
    if len(jobs) > 1:
        raise ValueError("<b>too many</b>")
    return pn.widgets.Button(label="Divide", on_click=lambda event: 1 / 0)
"""
needs_browser = pytest.mark.skipif(CHROMIUM is None, reason=MISSING)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium("--ignore-certificate-errors") as opened:
        yield opened


@contextmanager
def dashboard(home: Path, job: str, *options: str, **env: str) -> Iterator[tuple[str, str]]:
    """Run `orch dashboard`, and yield two addresses: the printed one, and that of all jobs."""
    words = [sys.executable, "-m", "orch_core.cli.main", "dashboard", "--job", job, "--port", "0", *options]
    env = {**os.environ, "ORCH_HOME": str(home), **env}
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout is not None
            address = child.stdout.readline().split()[-1]
            yield address, json.loads((home / job / "dashboard.json").read_text())["all_jobs"]
        finally:
            child.terminate()


def select(page: Page, job: str) -> None:
    page.locator(".tabulator-row", has_text=job).get_by_role("checkbox").click()
    expect(page.locator("table.legend")).to_contain_text(job)


def listed(page: Page):
    return page.locator('.tabulator-cell[tabulator-field="job"]')


def lines(page: Page, source: str, count: int) -> dict[str, list[list[float]]]:
    """Wait until a chart's source has `count` lines, and return their points by job."""
    page.wait_for_function(f"([name, count]) => ({DATA})(name)?.label.length === count", arg=[source, count])
    return page.evaluate(LINES, source)


def logged(folder: Path, job: str, name: str) -> list[list[float]]:
    """Return the points that the script has noted by itself."""
    rows = map(json.loads, (folder / f"{job}.logged").read_text().splitlines())
    return sorted(map(list, {row["step"]: row[name] for row in rows if name in row}.items()))


def get(address: str, **headers: str) -> str:
    with urllib.request.urlopen(urllib.request.Request(address, headers=headers), timeout=100) as answer:
        return answer.read().decode()


@pytest.mark.thorough
@pytest.mark.live
@needs_browser
def test_three_jobs_are_compared_after_a_death_a_kill_and_a_resume(browser: Browser, tmp_path: Path) -> None:
    same = {"workers": 2, "shards": 2, "options": ["--checkpoint-every", "40"]}
    assert run_job(tmp_path, SCRIPT, "--lr", "0.001", name="low", **same).code == 0
    death = {"ORCH_FAILPOINTS": "outer-body:30:kill@w0.1"}
    assert run_job(tmp_path, SCRIPT, "--lr=0.02", name="high", env=death, **same).code == 0
    with LiveJob(tmp_path, SCRIPT, "--lr", "0.004", name="middle", env={"KILL_AGENT_AT": "60"}, **same) as job:
        assert job.finish().code != 0
    killed = orch_jobs.load("middle", job.home)
    steps = killed.curves()["loss"].dropna().index.tolist()  # a killed agent may lose its last second
    assert (killed.state, steps) == ("killed", [*range(max(len(steps), 40))]), "all steps before the checkpoint"
    same["options"].append("--resume")
    resumed = run_job(tmp_path, SCRIPT, "--lr", "0.004", name="middle", **same)
    assert (resumed.code, resumed.summary["resumed_at"]) == (0, 40), resumed.output

    with dashboard(job.home, "middle") as (address, all_jobs):
        live = Tab(browser.new_page(), address)
        live.open()
        live.is_drawn("evaluated")
        expect(live.page.get_by_role("link", name="Runs")).to_have_attribute("href", "#runs")
        assert "job middle only" in live.page.request.get(f"{live.address}runs").text()
        live.close()  # leaving it by the link could abort a request, which is an error in the console
        assert len(get(route(address, "api/v1/steps")).splitlines()) == 101
        tab = Tab(page := browser.new_page(viewport={"width": 1400, "height": 900}), address)
        page.goto(all_jobs)
        page.wait_for_selector("html[data-ready=yes] .tabulator-row")
        page.locator('.tabulator-col[tabulator-field="job"]').click()
        expect(listed(page)).to_have_text(["high", "low", "middle"])
        select(page, "low")
        select(page, "high")
        expect(page.locator("table.legend tr")).to_have_text(["job--lr", "middle0.004", "low0.001", "high0.02"])
        for source in ("logged:loss", "logged:grad_norm", "smoothed:eval/loss", "smoothed:eval/accuracy"):
            name = source.partition(":")[2]
            assert lines(page, source, 3) == {job: logged(tmp_path, job, name) for job in ("middle", "low", "high")}
        marks = page.evaluate(DATA, "marks:loss")
        assert (marks["label"], marks["marker"]) == (["middle", "middle", "high"], ["x", "triangle", "x"])
        assert marks["x"][1] == 40

        page.get_by_role("button", name="grad_norm").click()
        page.get_by_role("button", name="Training time").click()
        page.get_by_role("button", name="Log scale").click()
        page.wait_for_url(re.compile("log=1"))
        page.locator("#theme").click()
        page.reload()
        expect(page.locator("html")).to_have_attribute("data-theme", "dark")
        page.wait_for_selector("html[data-ready=yes]")
        assert lines(page, "logged:loss", 3)["low"][0] == [0.0, logged(tmp_path, "low", "loss")[0][1]]
        assert page.evaluate("Bokeh.documents[0].get_model_by_name('chart:loss').y_scale.type") == "LogScale"
        with page.expect_download() as download:
            page.get_by_text("Download CSV").click()
        rows = [*csv.DictReader(Path(download.value.path()).read_text().splitlines())]
        assert [*rows[0]] == ["job", "step", "time", "loss", "eval/accuracy", "eval/loss"]
        found = [[int(row["step"]), float(row["loss"])] for row in rows if row["job"] == "high" and row["loss"]]
        assert found == logged(tmp_path, "high", "loss")
        tab.close()


def install_panels(site: Path) -> None:
    """Install the example of the docs, a panel that raises and one that cannot be imported, as pip would."""
    manual = (TREE / "docs/reference/curves.md").read_text()
    [code] = re.findall(r"```python\n# recent_loss.py\n(.*?)```", manual, re.DOTALL)
    project = tomllib.loads(re.findall(r"```toml\n(.*?)```", manual, re.DOTALL)[0])["project"]
    entries = {**project["entry-points"]["orch.panel"], "Broken": "broken", "Missing": "no_such_module"}
    (info := site / "recent_loss-1.0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[orch.panel]\n" + "".join(f"{a} = {b}\n" for a, b in entries.items()))
    (site / "recent_loss.py").write_text(code)
    (site / "broken.py").write_text(BROKEN)


@pytest.mark.slow
@needs_browser
def test_tokens_panels_odd_names_and_new_steps_behind_a_proxy(browser: Browser, tmp_path: Path) -> None:
    home, prefix = tmp_path / "home", "/jobs/demo"
    shared = finished_job(home, "shared", {"loss": [4.0, 2.0, 1.0]})
    finished_job(home, TAG, {"loss": [1.0], TAG: [2.0], "=1+1": [3.0]}, f"--{TAG}", TAG, started_at=STARTED_AT + 1)
    shutil.copytree(TREE / "tests" / "stored" / "f5a2894" / "old", home / "old")
    install_panels(tmp_path / "site")
    with proxied(proxy := Proxy(0, prefix, strips=True), tmp_path) as port:
        url = f"https://{NAME}:{port}{prefix}/"
        with dashboard(home, "shared", "--url", url, PYTHONPATH=str(tmp_path / "site")) as (printed, all_jobs):
            proxy.port = urlsplit(json.loads((shared / "dashboard.json").read_text())["page"]).port
            guest = Tab(page := browser.new_page(), url)
            page.goto(route(printed, "runs?job=old&job=shared"))
            expect(listed(page)).to_have_text(["shared"])
            expect(page.locator("table.legend tr")).to_have_text(["job", "shared"])
            page.wait_for_selector("html[data-ready=yes]")
            row = {"version": 1, "kind": "step", "view": 1, "step": [3], "time": [STARTED_AT + 1]}
            (tmp_path / "later").write_text(json.dumps({**row, "values": {"loss": [0.5]}}) + "\n")
            (tmp_path / "later").rename(run_folder(shared, STARTED_AT) / "open-later.jsonl")
            page.wait_for_function(f"({DATA})('logged:loss').xs[0].length === 4")
            expect(page.locator('.tabulator-cell[tabulator-field="last0"]')).to_have_text("0.5")
            guest.show("logs")
            expect(page.locator("#refusal")).to_be_visible()
            guest.close()

            owner = Tab(page := browser.new_page(), url)
            page.goto(all_jobs)
            expect(listed(page)).to_have_text([TAG, "shared", "old"])
            page.locator(".bk-tab", has_text="Recent").click()
            expect(page.get_by_text("1.875")).to_be_visible()
            page.locator(".bk-tab", has_text="Missing").click()
            expect(page.get_by_text("no_such_module")).to_be_visible()
            page.locator(".bk-tab", has_text="Broken").click()
            page.get_by_role("button", name="Divide").click()
            expect(page.get_by_text("ZeroDivisionError")).to_be_visible()
            select(page, TAG)
            expect(page.get_by_text("<b>too many</b>")).to_be_visible()
            page.locator(".bk-tab", has_text="Curves").click()
            expect(page.get_by_text("This panel has failed").first).to_be_hidden()
            expect(page.get_by_role("heading", name=TAG)).to_be_visible()
            expect(page.get_by_role("button", name=TAG)).to_be_visible()
            expect(page.locator(".tabulator-col-title", has_text=TAG)).to_have_count(2)  # last and best
            expect(page.locator("img")).to_have_count(0)
            with page.expect_download() as download:
                page.get_by_text("Download CSV").click()
            assert Path(download.value.path()).read_text().splitlines()[0] == f"job,step,time,loss,{TAG},'=1+1"
            owner.close()


@pytest.mark.slow
def test_only_the_owners_token_shows_other_jobs_and_no_other_site_connects(tmp_path: Path) -> None:
    shown = DashboardProcess(JobName("mine"), finished_job(tmp_path, "mine", {"loss": [1.0]}), 0)
    try:
        address = f"{shown.start().partition('?')[0]}runs"
        bearer = {
            name: {"Authorization": f"Bearer {shown.addresses[name].split('=')[-1]}"}
            for name in ("token", "visit", "logged", "all_jobs")
        }
        cross_site = {"Sec-Fetch-Site": "cross-site", **bearer["visit"]}
        with pytest.raises(HTTPError, match="403") as refused:
            get(address, **cross_site, **{"Sec-Fetch-Dest": "image"})
        refused.value.close()
        assert not (tmp_path / "mine" / "runs.log").exists()  # its server has not been started
        assert "job mine only" in get(address, **cross_site, **{"Sec-Fetch-Dest": "document"})
        assert "job mine only" in get(address, **bearer["token"])
        assert "job mine only" in get(address, **bearer["logged"])
        assert "job mine only" in get(address.removesuffix("runs"), **bearer["logged"])
        assert "all jobs in" in get(address, **bearer["all_jobs"])
        other_site = {"origin": "http://other.example", "additional_headers": bearer["visit"]}
        with pytest.raises(InvalidStatus, match="403"), connect(f"ws{address[4:]}/ws", **other_site):
            pass
    finally:
        shown.close()


@pytest.mark.filterwarnings("ignore:The inplace keyword")  # of pandas, about Bokeh's code
def test_the_page_is_a_panel_object(tmp_path: Path) -> None:
    finished_job(tmp_path, "first", {"loss": [2.0, 1.0]})
    pn.extension("tabulator")
    model = compare("first", home=tmp_path).get_root()
    assert model.select_one({"type": ColumnDataSource, "name": "logged:loss"}).data["ys"][0].tolist() == [2.0, 1.0]
    with pytest.raises(ConfigurationError, match="no job called 'second'"):
        compare("second", home=tmp_path)


def test_viewers_share_readings_and_their_cpu_time_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    now, used, readings = 0, 0, []

    def work(*_: object) -> list:
        nonlocal used
        used += 1
        return []

    monkeypatch.setattr(shared_job_cache, "time", SimpleNamespace(monotonic=lambda: now, thread_time=lambda: used))
    shared = shared_job_cache.Snapshot(SimpleNamespace(jobs=lambda only: readings.append(now) or work()))
    for now in range(100):
        shown = [shared.jobs] * 3
        for before in shown:  # viewers, who draw when there is a new reading
            shared.follow(lambda before=before: shared.jobs is before or work())
    assert readings == [0, 84]  # 1 s of reading and 3 s of drawing are 5 % of 80 s


def test_the_outline_of_a_long_curve_keeps_spikes_and_gaps() -> None:
    values = np.ones(100_003)
    values[[17, 50_001, 50_002, 99_000]] = 9.0, np.nan, 5.0, -9.0
    rows = series.outline(values, np.arange(len(values)), 1000)
    assert len(rows) <= 1002
    assert {0, 17, 50_001, 50_002, 99_000, 100_002} <= set(rows.tolist())


@pytest.mark.parametrize("count", [1, 2, 3, 20, 21, 22, 500])
def test_smoothing_does_not_lag_behind_a_falling_loss_even_at_its_ends(count: int) -> None:
    falling = np.linspace(9, 1, count)
    np.testing.assert_allclose(series.smoothed(falling, 21), falling)


def test_smoothing_is_a_centered_mean_that_recovers_after_a_gap_and_a_huge_spike() -> None:
    values = np.random.default_rng(7).random(200)
    values[[20, 40]] = np.inf, 1e30
    smooth = series.smoothed(values, 9)
    assert np.flatnonzero(np.isnan(smooth)).tolist() == [20]
    np.testing.assert_allclose(smooth[45:196], [values[at - 4 : at + 5].mean() for at in range(45, 196)])
    assert [series.Trace("", np.zeros(5000), np.zeros(5000), "").window(amount) for amount in (0, 0.5, 1)] == [
        1,
        31,
        1001,
    ]


def test_a_small_constant_gets_an_axis_of_its_own_size() -> None:
    chart = Chart("lr", series.STEP, is_log=False)
    chart.show([series.Trace("job", np.arange(900.0), np.full(900, 0.0003), "red")], 0.6)
    assert chart.pane.object.y_range.default_span == 0.0003
    assert {*chart.pane.object.select_one({"name": "smoothed:lr"}).data["ys"][0]} == {0.0003}
