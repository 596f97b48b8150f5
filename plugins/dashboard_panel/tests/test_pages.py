"""Browser tests of every dashboard page in Debian's Chromium, against the simulated job of synthetic.py."""

import json
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Dialog, Route, expect

from browser import CHARTS, CHROMIUM, MISSING, WAIT_MS, Tab, chromium
from orch_testing.polling import wait_until

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
pytestmark = pytest.mark.slow

COLORS = """name => {
  const source = Bokeh.documents.map(d => d.get_model_by_name(`${name}:data`)).find(Boolean)
  return new Set(source.data.color)
}"""
CONTRAST = """name => { // of a text in this colour on a card, by WCAG 2
  const luminance = color => {
    const parts = [1, 3, 5].map(i => parseInt(color.slice(i, i + 2), 16) / 255)
    const linear = parts.map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]
  }
  const style = getComputedStyle(document.documentElement), of = key => luminance(style.getPropertyValue(key).trim())
  const [low, high] = [of(name), of("--card")].sort((a, b) => a - b)
  return (high + 0.05) / (low + 0.05)
}"""
ONE_WAY = json.dumps({
    "leader": "c1", "nodes": ["c1", "w0.1", "w1.1"], "unknown": [],
    "cut": [{"hearer": "w0.1", "heard": "w1.1", "why": "it says so"}],
    "partitions": [{"ends": ["w0", "w1"], "text": "", "since_s": time.time(), "healed_s": None, "took_s": None}],
})  # fmt: skip


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    words = [sys.executable, str(Path(__file__).with_name("synthetic.py"))]
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as child:
        assert child.stdout is not None
        assert child.stdin is not None
        yield child.stdout.readline().strip()
        child.stdin.close()
        child.wait(20)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as opened:
        yield opened


@pytest.fixture
def open_page(browser: Browser, address: str) -> Iterator[Callable[..., Tab]]:
    tabs: list[Tab] = []

    def opener(theme: str = "dark", width: int = 1280) -> Tab:
        tab = Tab(browser.new_page(viewport={"width": width, "height": 900}), address)
        tabs.append(tab)
        tab.open(theme)
        return tab

    yield opener
    for tab in tabs:
        tab.close()


def told(address: str, path: str) -> Any:
    with urllib.request.urlopen(f"{address}api/v1/{path}", timeout=10) as answer:
        return json.loads(answer.read())


@needs_chromium
def test_every_chart_of_every_page_is_drawn_and_fits(open_page: Callable[..., Tab]) -> None:
    tab = open_page(width=1920)
    for width in (1920, 1280):  # a change of width redraws everything
        for name, charts in CHARTS.items():
            tab.show(name)
            tab.fits(width)
            for chart in charts:
                tab.is_drawn(chart)


@needs_chromium
def test_charts_move(open_page: Callable[..., Tab]) -> None:
    open_page().moves("loss", "gantt", "heatmap", "lanes")


@pytest.mark.thorough
@needs_chromium
def test_the_line_above_all_pages_says_who_leads(open_page: Callable[..., Tab], address: str) -> None:
    tab = open_page()
    expect(tab.page.locator("#leader")).to_have_text("c1")
    expect(tab.page.locator("#term")).to_have_text("4")
    tab.page.wait_for_function(
        "async () => String((await (await fetch('/api/v1/cluster')).json()).view.number) === view.textContent"
    )
    expect(tab.page.locator("#state")).to_have_text("Needs attention")
    tab.show("cluster")
    expect(tab.page.locator("#coordinators tr", has_text="leader")).to_contain_text("c1")
    expect(tab.page.locator("#workers")).to_contain_text("w2.1")
    expect(tab.page.locator("#views")).to_contain_text("was killed by signal 9")
    numbers = [int(cell) for cell in tab.page.locator("#views td:first-child").all_inner_texts()]
    assert numbers == list(range(numbers[0], 0, -1))
    expect(tab.page.locator("#coordinators tr", has_text="c0").locator("td").nth(3)).to_have_text("0")


@needs_chromium
def test_a_recovery_has_a_card_with_its_parts_and_a_replay(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.show("incidents")
    card = tab.page.locator(".incident", has_text="worker lost").first
    for text in ("was killed by signal 9", "detect", "agree", "reform", "redo", "view"):
        expect(card).to_contain_text(text)
    card.click()
    expect(tab.page.locator(".incident.here")).to_have_count(1)
    tab.is_drawn("replay")
    expect(tab.page.locator("#trace")).to_contain_text("recovery")


@pytest.mark.thorough
@needs_chromium
def test_an_event_of_a_recovery_leads_to_its_replay(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.page.locator("#page-overview .events tr.replays", has_text="orch.died").last.wait_for()
    died = tab.page.evaluate("""() => { // in one go: the table is drawn anew with each event
      const rows = document.querySelectorAll("#page-overview .events tr.replays")
      const row = [...rows].findLast(row => row.textContent.includes("orch.died"))
      row.click()
      return row.cells[2].textContent.trim().split(" ")[0]
    }""")
    expect(tab.page.locator(".incident.here")).to_contain_text(f"{died} was killed")
    tab.page.go_back()
    tab.page.locator("#page-overview .events a.replay").first.focus()
    tab.page.keyboard.press("Enter")
    expect(tab.page.locator("#page-incidents")).to_be_visible()


@pytest.mark.thorough
@needs_chromium
def test_a_recovery_is_a_bar_of_the_live_timeline(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    told = """async () => { // at the end of what has come, whenever the job's next one is due
      const { state } = await import("/static/orch/feed.js"), newest = state.phases.at(-1)
      const { end_s, worker } = newest
      state.recoveries.set("here", { start_s: end_s - 0.1, end_s, worker })
    }"""
    tab.page.evaluate(told)
    tab.page.wait_for_function(f"() => ({COLORS})('gantt').has('#f4516c')")
    expect(tab.page.locator("#page-overview .legend.phases").first).to_contain_text("recovery")


@pytest.mark.thorough
@needs_chromium
def test_a_partition_is_seen_while_it_lasts_and_when_it_is_healed(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.show("cluster")
    expect(tab.page.locator("#reach td.ok")).not_to_have_count(0)
    healed = tab.page.locator("#partitions tr", has_text="w1 and w3").last
    for text in ("healed", "9 s", "cannot reach each other"):
        expect(healed).to_contain_text(text)
    pinned = f"{{ get: () => ({ONE_WAY}), set: () => {{}} }}"  # ignore updates from the stream
    tab.page.evaluate(f"import('/static/orch/feed.js').then(m => Object.defineProperty(m.state, 'reach', {pinned}))")
    cut = tab.page.locator("#reach tr", has=tab.page.locator("th", has_text="w0.1")).locator("td").nth(2)
    expect(cut).to_have_class("cut")
    expect(cut).to_have_attribute("title", "w0.1 receives nothing from w1.1: it says so")
    expect(tab.page.locator("#reach td.cut")).to_have_count(1)
    expect(tab.page.locator("#partitions tr", has_text="ongoing")).to_contain_text("w0 and w1")
    assert tab.page.evaluate(f"({COLORS})('members').has('#f5a524')")


@pytest.mark.thorough
@needs_chromium
def test_words_of_markers_overlap_neither_each_other_nor_the_edge(open_page: Callable[..., Tab]) -> None:
    placed = open_page().page.evaluate("""async () => {
      const { placed } = await import("/static/orch/draw.js")
      const flags = [0, 1, 50, 99, 99.5].map((at_s, rank) => ({ at_s, rank, label: "w3.2 died" }))
      return [...placed(flags, 0, 100, 500)].map(([{ at_s }, { row, align }]) => [at_s, row, align])
    }""")
    assert placed == [[0, 0, "left"], [1, 1, "left"], [50, 0, "left"], [99, 0, "right"], [99.5, 1, "right"]]


@pytest.mark.thorough
@needs_chromium
def test_more_flags_than_there_is_room_for_keep_their_lines_only(open_page: Callable[..., Tab]) -> None:
    words = open_page().page.evaluate("""async () => {
      const { placed } = await import("/static/orch/draw.js")
      const flags = Array.from({ length: 60 }, (_, i) => ({ at_s: i, rank: 0, label: "a worker died" }))
      return placed(flags, 0, 60, 300).size
    }""")
    assert 8 <= words <= 16  # four rows, 300 pixels


@pytest.mark.thorough
@needs_chromium
def test_checkpoints_are_triangles(open_page: Callable[..., Tab]) -> None:
    open_page().page.wait_for_function("""() => Bokeh.documents.map(d => d.get_model_by_name("loss:marks"))
      .find(Boolean).data.label.some(label => label.startsWith("checkpoint of step"))""")


@pytest.mark.thorough
@needs_chromium
def test_checkpoints_have_an_age_and_what_each_cost(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    expect(tab.page.locator(".figure", has_text="checkpoint age")).to_contain_text("287 MiB")
    tab.show("incidents")
    rows = tab.page.locator("#checkpoints tr")
    expect(rows.last).to_contain_text("287 MiB")
    expect(tab.page.locator(".incident", has_text="checkpoint failed").first).to_contain_text("could not write")


@pytest.mark.thorough
@needs_chromium
def test_accelerators_have_cards_when_somebody_has_told_of_one(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.show("resources")
    expect(tab.page.locator(".no-device")).to_be_visible()
    expect(tab.page.locator(".device").first).to_be_hidden()
    tab.page.evaluate("""async () => {
      const { state, now } = await import("/static/orch/feed.js")
      const labels = { hw_id: "0", hw_name: "GPU", host_name: "a" }, times = [now() - 2, now() - 1]
      const told = value => new Map([["0", { labels, times, values: [value, value] }]])
      state.series.set("hw.gpu.utilization", told(0.5))
      state.series.set("hw.gpu.memory.usage", told(2 ** 30)).set("hw.gpu.memory.limit", told(2 ** 31))
    }""")
    expect(tab.page.locator("#devices tr", has_text="GPU 0")).to_contain_text("1 GiB of 2 GiB")
    for chart in ("gpu", "gpu_memory"):
        tab.is_drawn(chart)


@pytest.mark.thorough
@needs_chromium
def test_a_coordinator_that_was_killed_and_started_again_leaves_a_gap_in_its_lane(
    open_page: Callable[..., Tab],
) -> None:
    """The replacement starts within a second, whereas a live coordinator may export nothing for three."""
    away = open_page().page.evaluate("""async () => {
      const { state, now } = await import("/static/orch/feed.js"), { drawLanes } = await import("/static/orch/lanes.js")
      const labels = { instance: "demo/c7", orch_process: "c7" }, times = [9, 6, 4, 1].map(before => now() - before)
      const told = values => ["c7", { labels, times, values }]
      state.series.get("orch.raft.term").set(...told([3, 3, 3, 3]))
      state.job.history.incidents.push({ kind: "coordinator-lost", at: now() - 5, coordinators: ["c7"], workers: [] })
      drawLanes("lanes")
      state.series.get("orch.raft.term").delete("c7")
      const { data } = Bokeh.documents.map(d => d.get_model_by_name("lanes:data")).find(Boolean)
      return [...data.label].filter(label => label.startsWith("c7: away")).length
    }""")
    assert away == 1


@pytest.mark.thorough
@needs_chromium
def test_a_member_that_is_busy_is_not_away(open_page: Callable[..., Tab]) -> None:
    """Views decide who was absent: w7 has only sent no metrics, but w8 is no longer a member."""
    away = open_page().page.evaluate("""async () => {
      const { state, now } = await import("/static/orch/feed.js"), { drawLanes } = await import("/static/orch/lanes.js")
      const view = (before, workers) => ({ at_s: now() - before, attributes: { "orch.workers": workers } })
      state.viewEvents = [view(20, "w7.1"), view(60, "w7.1,w8.1")]; state.job.view = null
      drawLanes("lanes")
      const { data } = Bokeh.documents.map(d => d.get_model_by_name("lanes:data")).find(Boolean)
      return [...data.label].filter(label => /^w[78]: away/.test(label)).map(label => label.slice(0, 2))
    }""")
    assert set(away) == {"w8"}


@pytest.mark.thorough
@needs_chromium
def test_a_job_of_many_workers_shows_the_slowest_and_says_of_how_many(open_page: Callable[..., Tab]) -> None:
    told = open_page().page.evaluate("""async () => {
      const { slowest, extremes } = await import("/static/orch/crowd.js")
      const lines = Array.from({ length: 64 }, (_, i) => ({ label: `w${i}`, times: [1, 2], values: [i, i] }))
      const shown = extremes(lines).map(({ label, values }) => [label, values[0]])
      return [slowest(lines.map(({ label }) => label)), shown]
    }""")
    rows, lines = told
    assert (len(rows["rows"]), rows["told"]) == (24, "the 24 slowest of 64 workers")
    assert "w2" in rows["rows"]  # the slowest of the workers that reported steps
    assert lines == [["lowest of 64 (w0)", 0], ["median", 32], ["highest (w63)", 63]]


@needs_chromium
@pytest.mark.thorough
def test_alerts_fire_and_are_resolved_and_insights_say_what_to_do(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    expect(tab.page.locator("#page-overview .alert", has_text="Straggler")).to_contain_text("w2.1")
    expect(tab.page.locator("#page-overview .insight", has_text="w2.1 is slower")).to_contain_text(
        "orch drain w2 --replace"
    )
    tab.show("alerts")
    expect(tab.page.locator("#history tr.resolved").first).to_contain_text("Partition")
    expect(tab.page.locator("#rules")).to_contain_text("orch_worker_heartbeat_age_seconds > 10")
    straggler = tab.page.locator("#rules tr", has_text="Straggler").locator("td")
    expect(straggler.nth(1)).to_have_text("firing")
    expect(straggler.nth(4)).to_have_text("10 s")
    expect(straggler.nth(5)).to_have_text("0.0672")


@needs_chromium
@pytest.mark.thorough
def test_acting_without_the_token_is_said(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.page.locator("#page-overview .alert", has_text="Straggler").get_by_text("Silence").click()
    expect(tab.page.locator("#said")).to_contain_text("the job's token")
    tab.faults[:] = [fault for fault in tab.faults if "401" not in fault]  # the browser logs the failed request
    tab.page.goto(f"{tab.address}?token=synthetic")
    tab.page.locator("#page-overview .alert", has_text="Straggler").get_by_text("Acknowledge").click()
    expect(tab.page.locator("#page-overview .alert", has_text="acknowledged by the dashboard")).to_have_count(1)


@needs_chromium
def test_a_worker_is_removed_and_the_job_scaled_after_a_confirmation(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    asked: list[str] = []
    answers = iter((False, True, True, True))

    def answer(dialog: Dialog) -> None:
        asked.append(dialog.message.partition("?")[0])
        dialog.accept() if next(answers) else dialog.dismiss()

    sent: list[tuple[str, Any]] = []

    def take(route: Route) -> None:
        sent.append((urlsplit(route.request.url).path, route.request.post_data_json))
        route.fulfill(json={"said": f"order {len(sent)}"})

    tab.page.on("dialog", answer)
    tab.page.route(re.compile("/(drain|scale)$"), take)
    tab.show("cluster")
    orders = tab.page.locator("#orders")
    orders.locator("select").select_option("w1.1")
    orders.get_by_role("button", name="Remove").click()  # but does not confirm
    orders.get_by_role("button", name="Remove").click()
    expect(tab.page.locator("#said")).to_have_text("order 1")
    orders.get_by_role("button", name="Replace").click()
    expect(tab.page.locator("#said")).to_have_text("order 2")
    orders.locator("input").fill("6")
    orders.get_by_role("button", name="Scale").click()
    expect(tab.page.locator("#said")).to_have_text("order 3")
    drain = "/api/v1/workers/w1.1/drain"
    assert sent == [(drain, {"replace": False}), (drain, {"replace": True}), ("/api/v1/scale", {"workers": 6})]
    assert asked[0] == asked[1] == "Remove w1.1 from the job"
    assert asked[2:] == ["Replace w1.1 by a new worker", "Change the number of workers to 6"]


@pytest.mark.thorough
@needs_chromium
@pytest.mark.parametrize("width", [400, 1280])
def test_no_title_is_cut_off(open_page: Callable[..., Tab], width: int) -> None:
    tab = open_page(width=width)
    for name in CHARTS:
        tab.show(name)
        tab.fits(width)
        cut_off = """() => [...document.querySelectorAll(".page.here :is(h2, h2 small, .figure label)")]
          .filter(title => title.getClientRects().length && title.scrollWidth > title.clientWidth + 1
            && getComputedStyle(title).display !== "inline").map(title => title.textContent)"""
        assert tab.page.evaluate(cut_off) == [], name


@needs_chromium
@pytest.mark.thorough
def test_any_query_is_shown_and_exported_and_a_bad_one_is_a_sentence(
    open_page: Callable[..., Tab], address: str
) -> None:
    tab = open_page()
    tab.show("explore")
    tab.page.locator("#query").fill("sum(rate(orch_train_samples_total[10s]))")
    tab.page.locator("#query-form button").click()
    expect(tab.page.locator("#query-said")).to_have_text("1 series")
    tab.is_drawn("explore")
    with urllib.request.urlopen(address + tab.page.locator("#as-csv").get_attribute("href"), timeout=10) as answer:
        assert b"orch.train.samples" in answer.read()
    tab.page.locator("#query").fill("sum(")
    tab.page.locator("#query-form button").click()
    expect(tab.page.locator("#query-said.bad")).not_to_be_empty()
    tab.faults[:] = [fault for fault in tab.faults if "400" not in fault]  # the browser logs the failed request


@pytest.mark.thorough
@needs_chromium
def test_dark_and_light(open_page: Callable[..., Tab]) -> None:
    tab = open_page(theme="light")
    background = "getComputedStyle(document.body).backgroundColor"
    assert tab.page.evaluate(background) == "rgb(244, 246, 249)"
    for theme in ("light", "dark"):
        for name in ("--dim", "--ok", "--warn", "--bad", "--info", "--leader"):
            assert tab.page.evaluate(CONTRAST, name) >= 4.5, (theme, name)
        tab.page.evaluate("document.documentElement.dataset.theme = 'dark'")
    tab.page.evaluate("document.documentElement.dataset.theme = 'light'")
    tab.page.locator("#theme").click()
    assert tab.page.evaluate(background) == "rgb(11, 15, 20)"


def test_the_page_names_no_other_server(address: str) -> None:
    with urllib.request.urlopen(address, timeout=60) as answer:
        page, policy = answer.read().decode(), answer.headers["content-security-policy"]
    assert "default-src 'self'" in policy
    assert re.findall(r'(?:src|href)="(?:https?:)?//[^"]*"', page) == []
    for path in re.findall(r'(?:src|href)="(/static/[^"]+)"', page):
        with urllib.request.urlopen(address[:-1] + path, timeout=10) as answer:
            assert answer.status == 200, path


@pytest.mark.thorough
@needs_chromium
def test_a_closed_tab_leaves_nothing(browser: Browser, address: str) -> None:
    """The dashboard reports its number of viewers as a metric, at intervals."""
    tab = browser.new_page()
    tab.goto(address)
    tab.wait_for_selector("html[data-ready=yes]")
    assert viewers(address, lambda count: count == 1)
    tab.close()
    assert viewers(address, lambda count: count == 0)


def viewers(address: str, are_so_many: Callable[[float], bool]) -> bool:
    def is_so() -> bool:
        found = told(address, "query?query=orch_dashboard_viewers")["data"]["result"]
        return bool(found) and are_so_many(float(found[0]["value"][1]))

    return wait_until(is_so, "the number of viewers", timeout_s=WAIT_MS / 1000, interval_s=0.25)


@pytest.mark.thorough
@needs_chromium
def test_without_figures_every_card_says_what_is_missing(browser: Browser, address: str) -> None:
    tab = Tab(browser.new_page(), address)
    empty = {name: [] for name in ("series", "phases", "events", "incidents", "views")}
    nothing = json.dumps({"status": {"job": "demo", "status": "starting"}, "data": {"result": []}, **empty})
    tab.page.route("**/api/v1/**", lambda route: route.fulfill(body=nothing, content_type="application/json"))
    tab.page.route_web_socket("**/api/v1/stream", lambda socket: None)
    tab.page.goto(address)
    tab.page.wait_for_selector("html[data-ready=yes]")
    for name, charts in CHARTS.items():
        tab.show(name)
        for chart in charts:
            place = tab.page.locator(f'[data-chart="{chart}"]')
            expect(place).to_have_class(re.compile("empty"))
            expect(place.locator(".missing")).not_to_be_empty()
    tab.close()


def pin_status(tab: Tab, **fields: Any) -> None:
    """Replace fields of the job's status in the tab, and ignore further updates."""
    script = """async fields => {
      const { state } = await import("/static/orch/feed.js"), job = { ...state.job, ...fields }
      Object.defineProperty(state, "job", { get: () => job, set: () => {} })
    }"""
    tab.page.evaluate(script, fields)


@needs_chromium
def test_a_job_that_stands_still_is_not_drawn_as_training(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    problems = [{"kind": "no-leader", "text": "no leader on <b>node</b>", "remedy": "orch stop"}]
    stalled = {"state": "stalled", "idle_s": 42, "text": "training stands still"}
    pin_status(tab, progress=stalled, problems=problems, stale=True, age_s=40)
    expect(tab.page.locator("#state")).to_have_text("Stalled")
    expect(tab.page.locator(".problem", has_text="<b>node</b>").locator(".remedy")).to_have_text("orch stop")
    for text in ("no step for 42 s", "throughput0/s", "workers?/4"):
        expect(tab.page.locator("#figures")).to_contain_text(text)
    assert "w0.1: paused for 42 s" in tab.labels("lanes")
    pin_status(tab, progress={"state": "unknown", "text": "no worker reports"})
    expect(tab.page.locator("#state")).to_have_text("Progress unknown")
    expect(tab.page.locator("#figures")).to_contain_text("as of 40 s ago")
    assert "w0.1: no report for 40 s" in tab.labels("lanes")
