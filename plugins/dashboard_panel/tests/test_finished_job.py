"""Tests that a job that ended a day ago is shown as it was at its end."""

import json
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import expect
from websockets.sync.client import connect

from browser import CHARTS, CHROMIUM, MISSING, Tab, chromium, route
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_testing.polling import hang_limit
from synthetic import LASTED_S, past

DAY_S = 86_400.0
WAIT_S = hang_limit(20.0)


@pytest.fixture(scope="module")
def ended_s() -> float:
    return float(int(time.time() - DAY_S))


@pytest.fixture(scope="module")
def page(ended_s: float, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = past(tmp_path_factory.mktemp("past"), ended_s - LASTED_S)
    dashboard = DashboardProcess(JobName("demo"), folder, 0)
    yield dashboard.start()
    dashboard.close()


def get(page: str, path: str, **params: Any) -> Any:
    with urllib.request.urlopen(
        route(page, f"api/v1/{path}?{urllib.parse.urlencode(params)}"), timeout=WAIT_S
    ) as answer:
        return json.loads(answer.read())


@pytest.mark.slow
def test_rest_answers_for_the_end_of_the_job(page: str, ended_s: float) -> None:
    assert get(page, "job")["status"]["ended_s"] == ended_s
    [at_s, loss] = get(page, "query", query="avg(orch_train_loss_ratio)")["data"]["result"][0]["value"]
    assert at_s == ended_s
    assert 1 < float(loss) < 4
    quarter = get(page, "query_range", query="avg(orch_train_loss_ratio)", start=ended_s - 900)["data"]["result"]
    assert quarter[0]["values"][-1][0] == ended_s
    assert get(page, "phases")["total"] > 0
    assert get(page, "reach")["partitions"][0]["took_s"] == pytest.approx(9, abs=1)


def test_alerts_and_insights_are_those_of_the_end(page: str, ended_s: float) -> None:
    address = route(page.replace("http", "ws"), "api/v1/stream?topics=insights,reach,metric:orch.train.loss")
    with connect(address) as viewer:  # the insights are computed by a tick of the board
        frames: dict[str, Any] = {}
        end_s = time.monotonic() + WAIT_S
        while not {"insights", "metric:orch.train.loss"} <= frames.keys():
            frame = json.loads(viewer.recv(timeout=end_s - time.monotonic()))
            if frame["data"]:  # most ticks have nothing new
                frames.setdefault(frame["topic"], frame["data"])
    assert any("w2.1 is slower" in insight["title"] for insight in frames["insights"])
    assert frames["metric:orch.train.loss"][0]["times"][-1] == pytest.approx(ended_s, abs=1)
    rules = [rule for group in get(page, "alerts/rules")["groups"] for rule in group["rules"]]
    assert {rule["evaluated_s"] for rule in rules} == {ended_s}
    assert next(rule for rule in rules if rule["name"] == "Straggler")["state"] == "pending"


@pytest.mark.thorough
@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_every_chart_of_the_page_shows_the_end(page: str, ended_s: float) -> None:
    with chromium() as browser:
        tab = Tab(browser.new_page(viewport={"width": 1280, "height": 900}), page)
        tab.open()
        expect(tab.page.locator("#clock")).to_have_text(time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(ended_s)))
        expect(tab.page.locator("#ending")).to_contain_text("w3.7 was killed by signal 9")
        for period in ("15 min", "5 min"):
            tab.page.locator("#window select").select_option(period)
            for name, charts in CHARTS.items():
                if name == "explore":
                    continue  # shows what is asked for
                tab.show(name)
                for chart in charts:
                    tab.is_drawn(chart)
        tab.close()
