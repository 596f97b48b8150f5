"""Browser tests of every dashboard page in Debian's Chromium, against the simulated job of synthetic.py."""

import json
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Dialog, Route, expect

from browser import CHARTS, CHROMIUM, MISSING, NEWEST_X, WAIT_MS, Tab, chromium, route
from orch_testing.polling import wait_until

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
pytestmark = pytest.mark.slow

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


def get_json(address: str, path: str) -> Any:
    with urllib.request.urlopen(route(address, f"api/v1/{path}"), timeout=10) as answer:
        return json.loads(answer.read())


@needs_chromium
def test_every_chart_of_every_page_is_drawn_and_fits(open_page: Callable[..., Tab]) -> None:
    tab = open_page(width=1920)
    for width in (1920, 1280, 400):  # a change of width redraws everything
        for name, charts in CHARTS.items():
            tab.show(name)
            tab.fits(width)
            for chart in charts:
                tab.is_drawn(chart)


@needs_chromium
def test_a_rule_with_spaces_is_refused_at_its_form_then_added_changed_and_removed(
    open_page: Callable[..., Tab],
) -> None:
    tab = open_page()
    page = tab.page
    tab.show("alerts")
    answer = page.locator(".card-rule_editor").get_by_role("status")
    condition = page.get_by_placeholder("loss > 5")
    page.get_by_placeholder("LossHigh").fill("Loss too high")
    condition.fill('loss "<b>"')
    page.get_by_role("button", name="Add rule").click()
    expect(answer).to_contain_text("expected an operator or the end, not '<b>'")
    condition.fill("loss > 500")
    page.get_by_role("button", name="Add rule").click()
    expect(answer).to_have_text("The rule Loss too high is in force.")
    condition.fill("")
    rule = page.locator("#rules tr", has_text="Loss too high")
    rule.get_by_role("button", name="Change").click()
    expect(condition).to_have_value("loss > 500")
    page.once("dialog", lambda dialog: dialog.accept())
    rule.get_by_role("button", name="Remove").click()
    expect(rule).to_have_count(0)
    tab.faults = [fault for fault in tab.faults if "status of 400" not in fault]  # the browser logs the refusal


@needs_chromium
def test_charts_move(open_page: Callable[..., Tab]) -> None:
    open_page().moves("loss", "heatmap", "lanes")


@pytest.mark.thorough
@needs_chromium
def test_the_line_above_all_pages_says_who_leads(open_page: Callable[..., Tab], address: str) -> None:
    tab = open_page()
    expect(tab.page.locator("#leader")).to_have_text("c1")
    expect(tab.page.locator("#term")).to_have_text("4")
    view = tab.page.locator("#view")
    wait_until(
        lambda: view.inner_text() == str(get_json(address, "cluster")["view"]["number"]), "the view", timeout_s=60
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
def test_a_recovery_has_a_card_with_its_parts_and_a_link_to_its_trace(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.show("incidents")
    card = tab.page.locator(".incident", has_text="worker lost").first
    for text in ("was killed by signal 9", "detect", "agree", "reform", "redo", "view"):
        expect(card).to_contain_text(text)
    card.locator("a.title").click()
    expect(tab.page.locator(".incident.here")).to_have_count(1)
    card.get_by_role("link", name="Trace of the recovery").click()
    expect(tab.page.locator("#trace h3")).to_contain_text("Recovery at step")
    expect(tab.page.locator("#trace .finding")).to_contain_text("The others waited because w3.")


@pytest.mark.thorough
@needs_chromium
def test_an_event_of_a_recovery_leads_to_its_incident(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.page.get_by_role("button", name="Freeze page").click()  # the table is drawn anew with each event
    expect(tab.page.get_by_role("button", name="Unfreeze page")).to_be_visible()
    row = tab.page.locator("#page-overview .events tr.replays", has_text="orch.died").last
    expect(row).to_be_visible()
    died = row.locator("td").nth(2).inner_text().split()[0]
    row.click()
    expect(tab.page.locator(".incident.here")).to_contain_text(f"{died} was killed")
    tab.page.go_back()
    expect(tab.page.locator("#page-overview")).to_be_visible()

    def follows_link() -> bool:  # a new event replaces the link, which loses the focus
        tab.page.locator("#page-overview .events a.replay").first.press("Enter")
        return "#incidents/" in tab.page.evaluate("location.hash")

    wait_until(follows_link, "the incident", timeout_s=60)
    expect(tab.page.locator("#page-incidents")).to_be_visible()


@pytest.mark.thorough
@needs_chromium
def test_checkpoints_are_triangles(open_page: Callable[..., Tab]) -> None:
    open_page().page.wait_for_function("""() => Bokeh.documents.map(d => d.get_model_by_name("marks:overview:loss"))
      .find(Boolean)?.data.text.some(label => label.startsWith("checkpoint of step"))""")


@pytest.mark.thorough
@needs_chromium
def test_checkpoints_have_an_age_and_what_each_cost(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    expect(tab.page.locator(".figure", has_text="checkpoint age")).to_contain_text("287 MiB")
    tab.show("incidents")
    rows = tab.page.locator("#checkpoints tr")
    expect(rows.last).to_contain_text("287 MiB")
    expect(tab.page.locator(".incident", has_text="checkpoint failed").first).to_contain_text("could not write")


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
def test_an_action_with_an_expired_token_is_explained(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.show("cluster")  # loads its scripts
    tab.show("overview")
    tab.page.context.clear_cookies()
    tab.page.locator("#page-overview .alert", has_text="Straggler").get_by_text("Silence").click()
    expect(tab.page.locator("#said")).to_contain_text("token has expired")
    tab.show("cluster")
    tab.page.on("dialog", lambda dialog: dialog.accept())
    for button in ("Remove", "Replace", "Scale"):  # which are Panel's widgets
        with tab.page.expect_console_message(lambda message: "401" in message.text):
            tab.page.get_by_role("button", name=button).click()
    tab.faults[:] = [fault for fault in tab.faults if "status of 401" not in fault]  # the browser logs each one
    tab.open()
    tab.page.locator("#page-overview .alert", has_text="Straggler").get_by_text("Acknowledge").click()
    expect(tab.page.locator("#page-overview .alert", has_text="acknowledged by the dashboard")).to_have_count(1)
    tab.show("alerts")
    tab.page.locator("#page-alerts .alert", has_text="Straggler").get_by_role("button", name="Silence").click()
    tab.page.locator("#silences").get_by_role("button", name="End").click()
    expect(tab.page.get_by_text("Nothing is silenced.")).to_be_visible()
    insight = tab.page.locator("#page-alerts .insight", has_text="dies again")
    insight.get_by_role("button", name="Dismiss").click()
    expect(insight).to_have_count(0)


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
    orders = tab.page.locator(".card-workers .controls")
    expect(orders.locator("select")).to_have_value("w2.1")  # the default arrives after the options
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
        cut_off = """titles => titles
          .filter(title => title.getClientRects().length && title.scrollWidth > title.clientWidth + 1
            && getComputedStyle(title).display !== "inline").map(title => title.textContent)"""
        assert tab.page.locator(f"#page-{name}").locator("h2, h2 small, .figure label").evaluate_all(cut_off) == [], (
            name
        )


@needs_chromium
@pytest.mark.thorough
def test_any_query_is_shown_and_exported_and_a_bad_one_is_a_sentence(
    open_page: Callable[..., Tab], address: str
) -> None:
    tab = open_page()
    tab.show("explore")
    tab.query("sum(rate(orch_train_samples_total[10s]))")
    expect(tab.page.locator(".card-explore h2 small")).to_have_text("1 series")
    tab.is_drawn("explore")
    with urllib.request.urlopen(
        route(address, tab.page.get_by_role("link", name="CSV", exact=True).get_attribute("href")), timeout=10
    ) as answer:
        assert b"orch.train.samples" in answer.read()
    tab.query("sum(")
    expect(tab.page.locator(".card-explore .missing")).to_contain_text("expected")
    tab.page.get_by_role("link", name="orch.raft.term").click()
    expect(tab.page.locator(".query input")).to_have_value("orch_raft_term")
    tab.is_drawn("explore")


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


@needs_chromium
def test_the_pages_follow_the_systems_theme_and_the_browsers_time_zone(browser: Browser, address: str) -> None:
    tab = Tab(page := browser.new_page(color_scheme="light", timezone_id="Asia/Tokyo"), address)
    page.goto(f"{address}#incidents")
    at = datetime.fromtimestamp(get_json(address, "history")["incidents"][0]["at"], timezone(timedelta(hours=9)))
    expect(page.locator(".incident .end").last).to_contain_text(f"{at:%H:%M:%S}")
    expect(page.locator("html")).to_have_attribute("data-theme", "light")
    page.emulate_media(color_scheme="dark")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    tab.close()


@needs_chromium
def test_the_api_page_lists_every_route(browser: Browser, address: str) -> None:
    tab = Tab(page := browser.new_page(), address)
    page.goto(route(address, "api/docs"))
    paths = page.request.get(f"{tab.address}api/openapi.json").json()["paths"]
    assert {*page.locator("summary code").all_inner_texts()} == {*paths}
    page.get_by_text("/api/v1/scale").click()
    expect(page.locator("details[open] td")).to_have_text(["workers", "body", "integer", "required", ""])
    tab.close()


def test_the_page_names_no_other_server(address: str) -> None:
    with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(address, timeout=60) as answer:
        page, policy = answer.read().decode(), answer.headers["content-security-policy"]
    assert "default-src 'self'" in policy
    assert re.findall(r'(?:src|href)="(?:https?:)?//[^"]*"', page) == []
    for path in re.findall(r'(?:src|href)="(static/[^"]+)"', page):
        with urllib.request.urlopen(route(address, path), timeout=10) as answer:
            assert answer.status == 200, path


@pytest.mark.thorough
@needs_chromium
def test_a_closed_tab_leaves_nothing(browser: Browser, address: str) -> None:
    """The dashboard reports its number of viewers as a metric, at intervals."""
    tab = Tab(browser.new_page(), address)
    tab.open()
    assert viewers(address, lambda count: count == 1)
    tab.close()
    assert viewers(address, lambda count: count == 0)


def viewers(address: str, are_so_many: Callable[[float], bool]) -> bool:
    def is_so() -> bool:
        found = get_json(address, "query?query=orch_dashboard_viewers")["data"]["result"]
        return bool(found) and are_so_many(float(found[0]["value"][1]))

    return wait_until(is_so, "the number of viewers", timeout_s=WAIT_MS / 1000, interval_s=0.25)


@pytest.mark.thorough
@needs_chromium
def test_only_opened_pages_are_built_and_only_the_visible_one_is_updated(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.is_drawn("phase_times")
    expect(tab.page.locator("#page-resources .card")).to_have_count(0)
    tab.show("resources")
    before = tab.page.evaluate(NEWEST_X, "phase_times")
    for _ in range(2):
        tab.moves("memory")
    assert tab.page.evaluate(NEWEST_X, "phase_times") == before


@pytest.mark.thorough
@needs_chromium
def test_a_tab_that_does_not_paint_gets_no_updates(open_page: Callable[..., Tab]) -> None:
    hidden, other = open_page(), open_page()
    hidden.show("alerts")
    sent = "[...Bokeh.documents[0].all_models].find(model => 'painted' in model).sent"
    before = hidden.page.evaluate(f"requestAnimationFrame = () => 0, {sent}")  # as in a hidden tab
    for _ in range(4):
        other.moves("phase_times")
    assert hidden.page.evaluate(sent) <= before + 2  # which may have been on their way


@needs_chromium
def test_a_tab_gets_updates_again_after_one_has_not_arrived(open_page: Callable[..., Tab]) -> None:
    tab = open_page()
    tab.page.evaluate("""() => {
        const [page] = Bokeh.documents, apply = page.apply_json_patch.bind(page)
        page.apply_json_patch = (patch, ...rest) => {
            const isCount = event => event.attr === "sent"
            window.hasAsked ??= false
            if (!hasAsked) patch.events = patch.events.filter(event => !isCount(event))
            else if (patch.events.some(isCount)) window.hasRecovered = true
            apply(patch, ...rest)
        }
        const send = WebSocket.prototype.send
        WebSocket.prototype.send = function (text) {
            if (text.includes?.('"update"')) window.hasAsked = true
            send.call(this, text)
        }
    }""")
    tab.page.wait_for_function("window.hasRecovered")
    tab.moves("phase_times")


@needs_chromium
def test_a_tab_without_a_connection_marks_the_job_as_outdated_and_recovers(browser: Browser, address: str) -> None:
    tab = Tab(page := browser.new_page(), address)
    page.add_init_script("WebSocket = new Proxy(WebSocket, { construct: (T, args) => window.ws = new T(...args) })")
    tab.open()
    page.route("**/healthz", lambda request: request.abort())
    page.evaluate("ws.close()")
    expect(page.get_by_text("This page has not been updated since")).to_be_visible()
    expect(page.locator("#state")).to_be_hidden()
    page.unroute("**/healthz")
    expect(page.locator("#state")).to_be_visible()
    tab.moves("loss")
    page.close()


@needs_chromium
def test_dragging_over_one_time_chart_zooms_all_of_them(open_page: Callable[..., Tab]) -> None:
    tab = open_page(width=1920)
    tab.show("resources")
    tab.is_drawn("cpu")
    tab.is_drawn("memory")
    newest = tab.page.evaluate(NEWEST_X, "memory")
    box = tab.page.locator(".card-cpu canvas").first.bounding_box()
    tab.page.mouse.move(box["x"] + 0.4 * box["width"], box["y"] + 50)
    tab.page.mouse.down()
    tab.page.mouse.move(box["x"] + 0.7 * box["width"], box["y"] + 60, steps=5)
    tab.page.mouse.up()
    tab.page.wait_for_function(f"newest => ({NEWEST_X})('memory') < newest", arg=newest)
    tab.is_drawn("memory")
    tab.page.get_by_text("Reset zoom").click()
    tab.page.wait_for_function(f"newest => ({NEWEST_X})('memory') >= newest", arg=newest)
