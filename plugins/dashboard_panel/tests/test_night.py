"""Tests of the dashboard's summary of `orch demo night`, and of the command that the summary suggests."""

import shlex
import urllib.request
from pathlib import Path

import pytest
from playwright.sync_api import expect

from browser import CHROMIUM, MISSING, Tab, chromium, route
from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_demo.command import load, play
from orch_demo.scenario_context import Stage
from orch_demo.scenarios.night import NAME, Start


@pytest.mark.live
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_in_the_morning_the_page_says_what_to_type_and_that_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert play(load()[NAME], Stage(tmp_path, short=True)) == 0, capsys.readouterr().out
    folder = tmp_path / NAME
    monkeypatch.chdir(folder)
    dashboard = DashboardProcess(JobName(NAME), folder / ".orch" / NAME, 0)
    try:
        with chromium() as browser:
            page = dashboard.start()
            tab = Tab(browser.new_page(viewport={"width": 1280, "height": 900}), page)
            tab.open()
            said, typed = answers(tab)
            tab.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
            tab.page.get_by_role("button", name="Copy").click()
            expect(tab.page.locator("#said")).to_have_text("Copied.")
            assert tab.page.evaluate("navigator.clipboard.readText()") == typed
            tab.close()
        with urllib.request.urlopen(route(page, "api/v1/steps")) as answer:
            *_, last = answer.read().decode().splitlines()
    finally:
        dashboard.close()
    assert "IndexError: Target 10 is out of bounds." in said["What happened"]
    step = int(said["What is saved"].removeprefix("step ").replace(",", ""))
    assert int(last.partition(",")[0]) == step - 1, "steps are counted from 0, and the last one's telemetry has come"
    assert said["How far"].startswith(f"step {step:,} of 800,000")
    with Start(folder, shlex.split(typed)[1:], dashboard=False) as job:
        assert job.wait_step(step + 1)["step"] > step


def answers(tab: Tab) -> tuple[dict[str, str], str]:
    """Return the answers on the summary card, keyed by question, and the suggested command."""
    card = tab.page.locator("#ending")
    for misfortune in ("w2.1 has hung", "not been finite", "as by a power cut"):
        expect(card).to_contain_text(misfortune)
    expect(card).to_be_in_viewport(ratio=0.9)
    rows = zip(card.locator("dt").all_inner_texts(), card.locator("dd").all_inner_texts(), strict=True)
    return dict(rows), card.locator(".typed").inner_text()
