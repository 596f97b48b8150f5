"""The Overview of real jobs whose true speed is known, read in a browser and compared with those values."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from browser import CHROMIUM, MISSING, Tab, chromium
from orch_testing.live import LiveJob, members
from orch_testing.polling import wait_until
from tests.support.dashboard_client import DashboardClient
from tests.support.terminals import Terminals

SCRIPT = Path(__file__).parents[1] / "scripts" / "steady.py"
PASS_S = 0.2
BATCH = 12
OVERHEAD = 1.35  # a step may take this many times its passes, on a busy machine
LAPTOP = {"width": 1366, "height": 768}
PHONE = {"width": 390, "height": 844}

pytestmark = [pytest.mark.live, pytest.mark.real_timeouts, pytest.mark.skipif(CHROMIUM is None, reason=MISSING)]


def tile(tab, label):
    return tab.page.locator(".figure").filter(has=tab.page.get_by_text(label, exact=True))


def await_speed(tab, *, workers, passes):
    """Wait until the tiles show a job in which the busiest of `workers` workers computes `passes` shards."""
    shown = []

    def is_true():
        text = " ".join(tab.page.locator("#figures").inner_text().lower().split())
        shown.append(text)
        pattern = r"([\d.]+) steps/s.*throughput (\d+) ?/s samples, (\d+) per worker step time ([\d.]+) ?ms"
        if not (found := re.search(pattern, text)):
            return False
        steps_per_s, samples_per_s, per_worker, step_ms = map(float, found.groups())
        assert step_ms == pytest.approx(1000 / steps_per_s, rel=0.01), "the tiles always agree with each other"
        assert samples_per_s == pytest.approx(BATCH * steps_per_s, abs=1)
        is_divided = per_worker == pytest.approx(samples_per_s / workers, abs=1)
        return is_divided and passes * PASS_S <= step_ms / 1000 <= passes * PASS_S * OVERHEAD

    wait_until(is_true, lambda: f"the true speed in: {shown[-1]}", timeout_s=90, interval_s=0.3)


def assert_no_straggler(tab, workers):
    """Assert that the newest steps of the straggler chart have exactly `workers`, and all are about equally fast."""
    tab.is_drawn("heatmap")
    cells = [re.match(r"(\w+)\.\d+, step (\d+): .* ([\d.]+) times", label).groups() for label in tab.labels("heatmap")]
    newest = sorted({int(step) for _, step, _ in cells})[-7:]
    ratios = {}
    for worker, step, ratio in cells:
        if int(step) in newest:
            ratios.setdefault(worker, []).append(float(ratio))
    assert sorted(ratios) == workers
    assert all(min(values) < 1.25 for values in ratios.values()), ratios


def bottom(tab, selector):
    box = tab.page.locator(selector).bounding_box()
    return box["y"] + box["height"]


@pytest.mark.thorough
def test_the_overview_is_true_for_a_healthy_job_then_without_a_worker_and_then_without_its_coordinator(tmp_path):
    with Terminals(tmp_path, SCRIPT) as terminals, chromium() as browser:
        terminals.type("coordinator", "coordinator", "--workers", "3", "--shards", "3", str(SCRIPT))
        terminals.wait_until_told("coordinator", "waiting for 3 workers")
        for name in "abc":
            terminals.type(name, "worker")
        terminals.type("dashboard", "dashboard", "--port", "0")
        terminals.await_members(3)
        tab = Tab(browser.new_page(viewport=LAPTOP), DashboardClient(lambda: terminals.output("dashboard")).link)
        tab.open()
        insight = tab.page.locator("#attention .insight")
        expect(tile(tab, "workers")).to_contain_text("3/3")
        await_speed(tab, workers=3, passes=1)
        expect(insight).to_be_visible()
        expect(insight).not_to_contain_text("missing")
        assert bottom(tab, "#attention") < bottom(tab, ".card-loss") < LAPTOP["height"]

        terminals.running["c"].kill()
        expect(tile(tab, "workers")).to_contain_text("2/3")
        await_speed(tab, workers=2, passes=2)
        expect(insight).to_contain_text("1 of 3 workers is missing")
        assert 35 <= int(re.search(r"takes (\d+)% of the time", insight.inner_text())[1]) <= 50
        assert "1 of 3 workers is missing" in terminals.run("status")[1]
        assert_no_straggler(tab, sorted(row["id"].partition(".")[0] for row in members(terminals.await_members(2))))

        terminals.running["coordinator"].kill()
        expect(tile(tab, "workers")).to_contain_text("no leader answers")
        expect(tab.page.locator("#leader")).to_have_text("none answers")
        expect(tab.page.locator("#state")).not_to_have_text("Healthy")
        expect(tab.page.locator("#attention")).not_to_contain_text("is efficient")

        tab.page.set_viewport_size(PHONE)
        tab.page.wait_for_function("width => document.documentElement.scrollWidth <= width", arg=PHONE["width"])
        assert bottom(tab, "nav") <= PHONE["height"] / 5
        tab.close()


def test_servers_are_not_counted_as_workers(tmp_path):
    options = ["--dashboard", "--dashboard-port=0", "--coordinators=1", "--sync=paramserver", "--sync-opt=servers=2"]
    with LiveJob(tmp_path, SCRIPT, workers=2, shards=2, options=options) as job, chromium() as browser:
        job.wait_members(4)
        tab = Tab(browser.new_page(viewport=LAPTOP), DashboardClient(job.output).link)
        tab.open()
        expect(tile(tab, "workers")).to_contain_text("2/2and 2 of 2 servers")
        await_speed(tab, workers=2, passes=1)
        assert "2 workers and 2 servers" in job.orch("status")
        expect(tab.page.locator("#shares")).to_contain_text("computing gradients")
        assert_no_straggler(tab, ["w0", "w1"])
        tab.close()
