"""The page beside a real job: it shows it whatever happens, orders for it, and may die without anybody noticing."""

import json
import os
import re
import select
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Locator, expect

import orch_jobs
from browser import CHARTS, CHROMIUM, MISSING, TIMELESS, WAIT_MS, Tab, chromium, route
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_testing.live import LiveJob, members, plain_weights
from orch_testing.polling import hang_limit, wait_until

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"
WAIT_S = hang_limit(60.0)
POLL_S = 0.1
SHARDS, EPOCHS, STEPS = 6, "60", "300"
FIGURE = r"[\d.]+\s*m?s"
PARTS = ("detect", "agree", "reform", "redo")
# One rule of a user's that holds for some seconds after a view, and one that goes on holding.
RULES = """
groups:
  - name: mine
    interval: 500ms
    rules:
      - alert: ViewChanged
        expr: max(changes(orch_view_number[5s])) > 0
        labels: {severity: warning}
        annotations: {summary: 'somebody has come or gone'}
      - alert: ThirdView
        expr: max(orch_view_number) > 2
        labels: {severity: info}
        annotations: {summary: 'view {{ $value }} is installed'}
"""

pytestmark = [pytest.mark.live]


def ask(link: str, path: str, body: bytes | None = None) -> Any:
    request = urllib.request.Request(route(link, path), body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=30) as answer:
        return json.loads(answer.read())


def wait_for(what: str, found: Callable[[], Any]) -> Any:
    return wait_until(found, what, timeout_s=WAIT_S, interval_s=POLL_S)


def printed_address(job: LiveJob) -> str:
    return str(wait_for("a page", lambda: re.search(r"dashboard: (http\S+)", job.output()))[1])


@pytest.mark.proves("dashboard_panel")
@pytest.mark.smoke
def test_the_dashboard_shows_and_controls_a_job_and_the_job_survives_its_death(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    options = ["--dashboard", "--dashboard-port", "0"]
    env = {"GATE": str(gate), "CRAWL_AT": "4"}
    with LiveJob(tmp_path, SMALL, workers=2, options=options, env=env) as job:
        page = printed_address(job)
        wait_for("steps on the page", lambda: ask(page, "api/v1/job")["status"].get("step", 0) >= 2)
        assert {row["id"] for row in ask(page, "api/v1/workers")["workers"]} == {"w0.1", "w1.1"}
        assert ask(page, "api/v1/cluster")["leader"]
        folder = job.home / job.name
        wait_for("the telemetry of the job", lambda: ask(page, "api/v1/query?query=loss")["data"]["result"])
        assert "w1.1 leaves" in ask(page, "api/v1/workers/w1/drain", b"{}")["said"]
        os.kill(json.loads((folder / "dashboard.json").read_text())["pid"], signal.SIGKILL)
        gate.touch()
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert not ended.leftovers


@pytest.mark.always
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_three_clicks_lead_from_the_overview_to_a_slow_span_of_the_script(tmp_path: Path) -> None:
    options = ["--dashboard", "--dashboard-port", "0"]
    env = {"GATE": str(tmp_path / "gate"), "CRAWL_AT": "200"}
    script = SMALL.with_name("slow_span.py")
    with LiveJob(tmp_path, script, workers=2, shards=2, options=options, env=env) as job, chromium() as browser:
        tab = Tab(page := browser.new_page(), printed_address(job))
        job.wait_step(200)
        tab.open()
        page.get_by_role("link", name="Traces", exact=True).click()
        page.locator("#slowest_steps a", has_text="step 101").click()
        page.locator("#trace a.span", has_text="<b>fetch</b>").click()
        expect(page.locator("#trace .details")).to_contain_text("<img src=x>")
        expect(page.locator("#trace .finding")).to_contain_text(re.compile(r"waited up to [\d.]+ s for w1\.1"))

        track = page.locator("#trace .axis .track").bounding_box()
        assert track is not None
        page.mouse.move(track["x"] + track["width"] / 2, track["y"] + 5)
        page.mouse.down()
        page.mouse.move(track["x"] + track["width"] * 0.75, track["y"] + 5)
        page.mouse.up()
        expect(page.locator("#trace .axis .track span").first).to_have_text(re.compile(r"[2-9],\d{3} ms"))
        with page.expect_download() as download:
            page.get_by_role("link", name="Download for Perfetto").click()
        events = json.loads(Path(download.value.path()).read_text())["traceEvents"]
        assert [event["dur"] >= 5e6 for event in events if event["name"] == "<b>fetch</b>"] == [True]
        spans = ask(printed_address(job), "api/v1/traces?name=augment")["spans"]
        assert spans and all(span["parent"] for span in spans)
        tab.close()


@pytest.mark.proves("orch dashboard")
def test_the_dashboard_shows_an_ended_job_even_if_a_users_file_shadows_a_standard_module(tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    (project / "json.py").write_text("raise ImportError('this is a file of the user')")
    with LiveJob(tmp_path, SMALL, workers=1) as job:
        assert job.finish().code == 0
        words = [sys.executable, "-P", "-m", "orch_core.cli.main", "dashboard", "--job", job.name, "--port", "0"]
        shown = subprocess.Popen(words, cwd=project, env=job.env, stdout=subprocess.PIPE, text=True)
        assert shown.stdout is not None
        assert select.select([shown.stdout], [], [], WAIT_S)[0]
        page = shown.stdout.readline().split()[-1]
        wait_for("the end on the page", lambda: ask(page, "api/v1/job")["status"]["status"] == "finished")
        assert ask(page, "api/v1/views")["views"][0]["number"] == 1
        with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(page, timeout=2 * WAIT_S) as answer:
            assert b"bokeh" in answer.read()
        shown.send_signal(signal.SIGINT)
        assert shown.wait(WAIT_S) == 0
        shown.stdout.close()


@pytest.mark.thorough
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_the_printed_dashboard_url_shows_logs_permits_actions_and_works_after_the_job_ends(tmp_path: Path) -> None:
    gate, options, script = tmp_path / "gate", ["--dashboard", "--dashboard-port", "0"], tmp_path / "talks.py"
    script.write_text(f"import os\nprint('<b>process', os.getpid(), '\\nsecond line', flush=True)\n{SMALL.read_text()}")
    env = {"EPOCHS": EPOCHS, "GATE": str(gate), "CRAWL_AT": "100", "PAUSE": "0.2"}
    with LiveJob(tmp_path, script, workers=2, shards=2, options=options, env=env) as job, chromium() as browser:
        address = printed_address(job)
        assert job.job_file()["token"] not in address
        owner, guest = Tab(page := browser.new_page(), address), Tab(browser.new_page(), address)
        job.wait_settled(2)
        victim = members(job.wait_step(3))[-1]
        job.kill_worker(victim["id"])
        owner.open()
        expect(page.locator("#script, #sync")).to_have_text(["talks.py", "allreduce"])
        expect(page.locator(".figure").first).to_contain_text(f"of {STEPS}")
        owner.show("incidents")
        page.get_by_role("link", name=f"Last lines of {victim['id']}").click()
        expect(page.locator("#output pre")).to_contain_text(f"<b>process {victim['pid']}")
        page.get_by_placeholder("Search").press_sequentially("SECOND")
        expect(page.locator("#output pre")).to_have_text("second line")
        scalings = [tab.page.request.post(f"{tab.address}api/v1/scale", data={"workers": 2}) for tab in (owner, guest)]
        assert [answer.status for answer in scalings] == [200, 401]
        guest.page.goto(guest.address)
        expect(guest.page.get_by_text("orch dashboard --job NAME")).to_be_visible()
        guest.page.get_by_label("Token").fill((job.home / job.name / "dashboard.token").read_text())
        guest.page.get_by_role("button", name="Open").click()
        guest.page.wait_for_selector("html[data-ready=yes]")
        guest.page.evaluate("requestAnimationFrame = () => 0")  # as in a hidden tab

        gate.touch()
        assert job.process.wait(WAIT_S) == 0
        expect(guest.page).to_have_title(f"Finished · {job.name}")
        owner.show("overview")
        expect(page.locator("#ending")).to_contain_text(json.loads(job.summary_path.read_text())["weights_sha256"])
        loss_chart_is_right(owner, orch_jobs.curves(job.name, job.home)["loss"].tolist())
        for name in CHARTS:
            owner.show(name)
        expect(page.locator(".problem:visible")).to_have_count(0)
        guest.page.close()
        owner.close()
        assert not job.leftovers(WAIT_S)
    assert f"orch dashboard --job {job.name}" in job.output()


def loss_chart_is_right(tab: Tab, losses: list[float]) -> None:
    """Compare the Overview's loss chart with the recorded values, and use its controls."""
    page, model = tab.page, "Bokeh.documents[0].get_model_by_name('{}:overview:loss')".format
    page.wait_for_function(f"{model('logged')}.data.ys[0].length === {len(losses)}")
    assert page.evaluate(f"[...{model('logged')}.data.ys[0]]") == losses
    chart = page.locator(".card-loss .bk-events")
    # Bokeh takes a pause of 0.3 s after the button goes down for a long press, and a busy machine causes such pauses.
    page.evaluate("ms => { Bokeh.require('core/ui_gestures').UIGestures.press_threshold = ms }", WAIT_MS)
    chart.drag_to(chart, source_position={"x": 300, "y": 40}, target_position={"x": 500, "y": 200}, steps=5)
    page.wait_for_function(f"{model('chart')}.x_range.start > 10")
    chart.dblclick()
    page.wait_for_function(f"{model('chart')}.x_range.start <= 0")
    assert page.evaluate(f"[...{model('smoothed')}.data.ys[0]]") != losses
    page.locator(".card-loss .noUi-handle").press("Home")
    page.wait_for_function(f"{model('smoothed')}.data.ys[0][50] === {losses[50]}")
    page.locator(".card-loss").get_by_role("button", name="Log scale").click()
    page.wait_for_function("[...Bokeh.index.all_views()].some(view => view.model.y_scale?.type === 'LogScale')")


@pytest.mark.thorough
@pytest.mark.clock
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_every_page_shows_a_death_and_a_new_leader_while_they_happen(tmp_path: Path) -> None:
    """w1 is five times as slow as the others: it is killed in a pass, and is what insights are about.

    A step takes a second until all has been looked at, and there are enough of them for a machine that is slow.
    """
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "alerts.yaml").write_text(RULES)
    gate, options = tmp_path / "gate", ["--dashboard", "--dashboard-port", "0", "--deal", "equal"]
    env = {"EPOCHS": EPOCHS, "GATE": str(gate), "CRAWL_AT": STEPS, "PAUSE": "0.1", "SLOW_PLACE": "w1"}
    with LiveJob(tmp_path, SMALL, workers=3, shards=SHARDS, options=options, env=env) as job, chromium() as browser:
        tab = Tab(browser.new_page(), printed_address(job))
        tab.open()
        tab.is_drawn("loss")
        job.wait_settled(3)
        job.kill_worker("w1.1")
        job.wait_settled(3)
        dethroned = job.leader_pid()
        job.kill(dethroned)
        job.wait_leader(other_than=dethroned)
        every_page_is_right(tab, job, 1280)
        tab.open("light")  # now it shows what was kept
        tab.fits(1920)
        overview_is_right(tab, job)
        tab.close()
        gate.touch()
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert not ended.leftovers
    assert ended.summary is not None
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, shards=SHARDS, EPOCHS=EPOCHS)
    assert ended.summary["lost_steps"] == 0
    assert ended.summary["leader_changes"] >= 1


@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
@pytest.mark.parametrize("with_dashboard", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_the_dashboard_orch_status_and_the_job_summary_agree_after_kills_and_a_resume(
    tmp_path: Path, with_dashboard: bool
) -> None:
    gate = tmp_path / "gate"
    env = {"EPOCHS": "24", "GATE": str(gate), "CRAWL_AT": "50", "PAUSE": "0.2"}
    options = ["--dashboard", "--dashboard-port", "0"] if with_dashboard else []
    with LiveJob(tmp_path, SMALL, workers=2, shards=2, options=options, env=env) as job:
        job.wait_step(3)
        job.kill_worker("w1.1")
        job.wait_settled(2)
        job.kill(dethroned := job.leader_pid())
        job.wait_leader(other_than=dethroned)
        job.orch("checkpoint", "now")
        job.wait_step(job.wait("the checkpoint", lambda status: status["checkpoints"])["step"] + 5)
    assert not job.leftovers(WAIT_S)
    gate.touch()
    with LiveJob(tmp_path, SMALL, workers=2, shards=2, options=[*options, "--resume"], env=env) as job:
        summary = job.finish().summary
    counts = json.loads(job.orch("status", "--json"))["history"]["counts"]
    assert summary is not None
    assert summary["history"] == counts
    assert (counts["runs"], counts["lost_workers"], counts["failures"], counts.pop("missing_events")) == (2, 1, 2, 0)
    with closing(DashboardProcess(JobName(job.name), job.home / job.name, 0)) as dashboard, chromium() as browser:
        tab = Tab(browser.new_page(), dashboard.start())
        tab.open()
        expect(tab.page.locator("#state")).to_have_text("Finished")
        tab.is_drawn("loss")
        expect(tab.page.locator(".card-lanes .legend")).to_contain_text("away")
        assert [label[:2] for label in tab.labels("lanes") if re.match(r"w.*away", label)] == ["w1"]
        if not with_dashboard:
            expect(tab.page.locator(".card-heatmap .missing")).to_contain_text("no dashboard was open")
        for name in CHARTS:
            tab.show(name)
        tab.show("incidents")
        expect(tab.page.locator("#counts label")).to_have_text([name.replace("_", " ") for name in counts])
        expect(tab.page.locator("#counts b")).to_have_text([str(count) for count in counts.values()])
        expect(tab.page.locator(".incident")).to_have_count(counts["incidents"])
        for kind in ("worker lost", "coordinator lost", "job killed"):
            expect(tab.page.locator(".incident .tag", has_text=kind)).to_have_count(1)
        expect(tab.page.locator("#checkpoints tbody tr")).to_have_count(counts["checkpoints"])
        tab.page.get_by_role("link", name="Runs").click()
        for name in ("incidents", "failures"):
            expect(tab.page.locator(f'.tabulator-cell[tabulator-field="{name}"]')).to_have_text(str(counts[name]))
        tab.close()


@pytest.mark.thorough
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_the_buttons_scale_replace_and_remove_workers(tmp_path: Path) -> None:
    env = {"EPOCHS": "1000", "GATE": str(tmp_path / "gate"), "CRAWL_AT": "5000", "PAUSE": "0.1"}
    options = ["--dashboard", "--dashboard-port", "0"]
    with LiveJob(tmp_path, SMALL, workers=1, shards=2, options=options, env=env) as job, chromium() as browser:
        tab = Tab(browser.new_page(), printed_address(job))
        tab.page.on("dialog", lambda dialog: dialog.accept())
        tab.page.goto(f"{printed_address(job)}#cluster")
        card = tab.page.locator(".card-workers")
        expect(card.locator("option")).to_have_text(["w0.1"])
        card.locator("input").fill("2")
        card.get_by_role("button", name="Scale").click()
        for worker, button in (("w1.1", "Replace"), ("w1.2", "Remove")):
            expect(card.locator("option")).to_have_text(["w0.1", worker])
            card.locator("select").select_option(worker)
            card.get_by_role("button", name=button).click()
        expect(card.locator("option")).to_have_text(["w0.1"])
        tab.close()


def every_page_is_right(tab: Tab, job: LiveJob, width: int) -> None:
    for name in CHARTS:
        tab.show(name)
        tab.fits(width)
        SHOWN[name](tab, job)


def overview_is_right(tab: Tab, job: LiveJob) -> None:
    page = tab.page.locator("#page-overview")
    charts = [chart for chart in CHARTS["overview"] if chart != "evaluated"]  # which the script does not do
    for chart in charts:
        tab.is_drawn(chart)
    tab.moves(*charts)
    expect(page.locator(".figure", has_text="incidents")).to_contain_text("0 steps lost")
    expect(page.locator(".figure", has_text="workers3/3")).to_be_visible()
    expect(page.locator(".events", has_text="w1.1 was killed by signal 9")).to_be_visible()
    expect(page.locator(".alert", has_text="ThirdView")).to_contain_text("is installed")
    expect(page.locator(".insight", has_text="w1.2 is slower than the others")).to_contain_text(
        "orch drain w1 --replace"
    )


def cluster_is_right(tab: Tab, job: LiveJob) -> None:
    for chart in CHARTS["cluster"]:
        tab.is_drawn(chart)
    tab.moves(*(chart for chart in CHARTS["cluster"] if chart not in TIMELESS))
    wait_for("the job's own word in the header", lambda: header(tab) == reported_by(job))
    status = job.status()
    assert status is not None
    page = tab.page.locator("#page-cluster")
    expect(rows(page, "#workers", "member")).to_have_count(3)
    for worker in members(status):
        expect(rows(page, "#workers", worker["id"])).to_contain_text(str(worker["pid"]))
    expect(rows(page, "#coordinators", "leader")).to_contain_text(status["leader"])
    expect(rows(page, "#coordinators", "follower")).to_have_count(2)
    expect(page.locator("#views tbody tr")).to_have_count(status["view"]["number"])
    expect(rows(page, "#views", "w1.1")).to_contain_text("death")
    expect(page.locator("#shards .grid span")).to_have_count(SHARDS)


def incidents_are_right(tab: Tab, job: LiveJob) -> None:
    card = tab.page.locator(".incident", has_text="w1.1 was killed")
    expect(card).to_have_count(1)
    for part in PARTS:
        expect(card).to_contain_text(re.compile(rf"{part}\s*{FIGURE}"))
    expect(card.get_by_role("link", name="Trace of the recovery")).to_be_visible()


def traces_are_right(tab: Tab, job: LiveJob) -> None:
    expect(tab.page.locator("#slowest_steps a").first).to_be_visible()
    tab.page.locator("#traced_recoveries a", has_text="w1.1 lost").click()
    expect(tab.page.locator("#trace .finding")).to_contain_text("because w1.1 failed")
    for part in ("recovery", *PARTS, "death", "view"):
        expect(tab.page.locator("#trace a.span", has_text=part).first).to_be_visible()


def resources_are_right(tab: Tab, job: LiveJob) -> None:
    for chart in CHARTS["resources"]:
        tab.is_drawn(chart)
    tab.moves(*CHARTS["resources"])
    for process in ("agent", "w0", "w1", "w2", "c0", "c1", "c2"):
        expect(tab.page.locator(".card-memory .legend")).to_contain_text(process)


def alerts_are_right(tab: Tab, job: LiveJob) -> None:
    page = tab.page.locator("#page-alerts")
    expect(page.locator("#history tr.firing", has_text="ViewChanged: somebody has come or gone").first).to_be_visible()
    expect(page.locator("#history tr.resolved", has_text="ViewChanged").first).to_be_visible()
    expect(page.locator("#history tr", has_text="SplitBrain")).to_have_count(0)
    expect(page.locator(".alert", has_text="ThirdView")).to_contain_text("info")
    expect(page.locator(".insight").first).to_be_visible()
    expect(page.locator(".card-rules h2")).to_contain_text("home/alerts.yaml")
    for rule in ("ViewChanged", "ThirdView", "FewerWorkers"):
        expect(rows(page, "#rules", rule)).to_have_count(1)


def explore_is_right(tab: Tab, job: LiveJob) -> None:
    tab.query("orch_step_number")
    tab.is_drawn("explore")
    tab.moves("explore")
    expect(tab.page.locator(".card-explore .legend")).to_contain_text("w1.2")


SHOWN: dict[str, Callable[[Tab, LiveJob], None]] = {
    "overview": overview_is_right,
    "cluster": cluster_is_right,
    "incidents": incidents_are_right,
    "traces": traces_are_right,
    "logs": lambda tab, _: expect(tab.page.locator("#refusal")).to_be_visible(),
    "resources": resources_are_right,
    "alerts": alerts_are_right,
    "explore": explore_is_right,
}


def rows(page: Locator, table: str, text: str) -> Locator:
    return page.locator(f"{table} tbody tr", has_text=text)


def header(tab: Tab) -> dict[str, str | None]:
    return {name: tab.page.locator(f"#{name}").text_content() for name in ("leader", "term", "view")}


def reported_by(job: LiveJob) -> dict[str, str] | None:
    status = job.status()
    return status and {"leader": status["leader"], "term": str(status["term"]), "view": str(status["view"]["number"])}
