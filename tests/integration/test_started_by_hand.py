"""Tests of a job that is started with `orch coordinator`, `orch worker` and `orch dashboard`, without any address."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

import orch_jobs
from browser import CHARTS, CHROMIUM, MISSING, Tab, chromium
from orch_testing.live import plain_weights
from tests.support.dashboard_client import DashboardClient
from tests.support.terminals import Terminals, names

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"
GUIDE = (Path(__file__).parents[2] / "docs/guide/monitoring.md").read_text()
LENGTH = {"EPOCHS": "80"}

pytestmark = pytest.mark.live


class GatedTerminals(Terminals):
    """Terminals whose job trains until the test lets it finish."""

    def finish(self, *terminals):
        """Let the script end, and return the summary after checking its weights."""
        (self.folder / "gate").touch()
        assert [self.end(terminal) for terminal in terminals] == [0] * len(terminals), self.outputs()
        weights = plain_weights(SMALL, shards=3, **LENGTH)
        assert weights[:8] in self.output(terminals[-1])
        summary = json.loads(self.run("status", "--json")[1])["summary"]
        assert summary["weights_sha256"] == weights
        return summary


@pytest.fixture
def terminals(tmp_path):
    env = {**LENGTH, "GATE": str(tmp_path / "gate"), "PAUSE": "0.3", "CRAWL_AT": "200"}
    with GatedTerminals(tmp_path, SMALL, env) as opened:
        yield opened


def coordinator(workers, *options):
    return "coordinator", "--workers", str(workers), "--seed", "7", "--shards", "3", *options, str(SMALL)


@pytest.mark.proves("orch worker", "orch coordinator")
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
def test_a_job_started_with_one_command_per_process_loses_no_step_as_workers_join_and_leave(terminals):
    terminals.type("a", "worker")
    terminals.wait_until_told("a", "waiting for `orch coordinator")
    terminals.type("coordinator", *coordinator(3))
    terminals.wait_until_told("coordinator", "waiting for 3 workers: run `orch worker`")
    terminals.wait_until_told("a", "waiting for 2 more workers")
    terminals.type("b", "worker")
    terminals.type("c", "worker")
    terminals.type("dashboard", "dashboard", "--port", "0")
    terminals.await_members(3)
    dashboard = DashboardClient(lambda: terminals.output("dashboard"))
    dashboard.request("alerts/rules", {"name": "LossHigh", "expr": "loss > 0.001"})

    def changes_of_the_alert():
        history = dashboard.request("alerts/history")["history"]
        return [one["state"] for one in history if one["name"] == "LossHigh"]

    terminals.until("the alert", changes_of_the_alert)

    terminals.running["a"].kill()  # it has w0, which has reported the loss so far
    terminals.end("a")
    terminals.until("the death on the page", lambda: "w0.1 is dead" in json.dumps(dashboard.request("events")))
    terminals.type("d", "worker")
    assert terminals.await_members(3, besides="w0.1")["wanted"] == 3
    use_the_pages(dashboard)
    assert_the_guides_examples_work(dashboard, terminals.folder)
    assert changes_of_the_alert() == ["firing"]

    terminals.type("e", "worker")
    terminals.wait_until_told("e", "the job grows to 4 workers, as with `orch scale 4`: each batch keeps its 3 shards")
    terminals.await_members(4)
    terminals.running["b"].send_signal(signal.SIGINT)
    terminals.end("b")
    assert terminals.finish("coordinator", "c", "d", "e")["lost_steps"] == 0


def use_the_pages(dashboard):
    with chromium() as browser:
        tab = Tab(browser.new_page(viewport={"width": 1500, "height": 3000}), dashboard.link)
        tab.open()
        for page in ("overview", "cluster", "incidents", "resources"):
            tab.show(page)
            for chart in {*CHARTS[page]} - {"evaluated"}:  # the script does not evaluate
                tab.is_drawn(chart)
            empty = tab.page.locator(f"#page-{page} p.missing:visible")
            expect(empty.filter(has_not_text=re.compile("evaluat|accelerator"))).to_have_count(0)
        tab.show("cluster")
        tab.page.get_by_role("link", name="Stack", exact=True).first.click()
        expect(tab.page.locator("#page-stacks pre b", has_text="small.py").first).to_be_visible()
        add_change_and_remove_a_rule(tab)
        tab.close()


def add_change_and_remove_a_rule(tab):
    tab.show("alerts")
    page = tab.page
    condition = page.get_by_placeholder("loss > 5")
    page.get_by_placeholder("LossHigh").fill("Typed")
    condition.fill("samples > 1")
    expect(page.get_by_text("of which 1 would be firing now")).to_be_visible()
    page.get_by_role("button", name="Add rule").click()
    rule = page.locator("#rules tr", has_text="Typed")
    expect(rule).to_contain_text("firing")
    condition.fill("")
    rule.get_by_role("button", name="Change").click()
    expect(condition).to_have_value("samples > 1")
    condition.fill("sampels > 1")
    page.get_by_role("button", name="Save changes").click()
    expect(rule).to_contain_text("unknown name")
    page.on("dialog", lambda dialog: dialog.accept())
    rule.get_by_role("button", name="Remove").click()
    expect(rule).to_have_count(0)


def assert_the_guides_examples_work(dashboard, folder):
    [program] = re.findall(r"```python\n(.*?)```", GUIDE, re.S)
    program = program.replace("localhost:8080", urlsplit(dashboard.address).netloc)
    [token_file] = folder.glob(".orch/*/dashboard.token")
    program = program.replace(".orch/first/dashboard.token", str(token_file))
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert re.fullmatch(r'lowest loss: [\d.]+\n\{"topic":"job",.*"step":\d+.*\n', done.stdout), done.stderr
    conditions = re.findall(r"^\| `(.+ > .+?)` \|", GUIDE, re.M)
    for number, condition in enumerate(conditions):
        dashboard.request("alerts/rules", {"name": f"Guide{number}", "expr": condition})
    assert len(conditions) == 4
    for condition in conditions:
        if "eval/" not in condition:  # the script does not evaluate
            assert dashboard.wait_for(condition.replace(" > ", " > bool "))


def test_a_manually_started_job_resumes_after_orch_stop_and_after_all_its_processes_die(terminals):
    terminals.type("first", *coordinator(1))
    terminals.type("a", "worker", "--node-id", "same")
    terminals.wait_until_told("first", "1 of 1 worker")
    terminals.await_members(1)
    assert terminals.run("stop")[0] == 0
    terminals.type("second", "resume")
    terminals.wait_until_told("second", "waiting for 1 worker")
    terminals.type("b", "worker", "--node-id", "same")
    terminals.await_members(1, besides="w0.1")
    terminals.wait_until_told("b", "continues from a checkpoint")
    assert "lost" not in terminals.output("b")
    assert json.loads(terminals.run("status", "--json")[1])["restarts"] == 0

    for terminal in ("second", "b"):  # in this order, so that nobody sees the worker die
        terminals.running[terminal].kill()
        terminals.end(terminal)
    terminals.type("third", "resume")
    terminals.type("c", "worker")
    terminals.finish("third", "c")


def test_an_extra_orch_worker_command_grows_the_job_by_one_worker_even_after_a_coordinator_restart(terminals):
    command = coordinator(1, "--max-workers", "2")
    terminals.type("first", *command)
    terminals.type("a", "worker")
    terminals.wait_until_told("first", "1 of 1 worker")
    terminals.running["first"].kill()
    terminals.end("first")
    terminals.type("second", *command)
    for terminal in "bc":
        terminals.type(terminal, "worker")
    for words in ("the job grows to 2 workers", "the job cannot grow"):
        terminals.until(words, lambda words=words: words in terminals.output("b") + terminals.output("c"))
    assert "w0.1" in names(terminals.await_members(2))
    terminals.finish("second", "b", "c", "a")


def test_a_repeated_coordinator_command_keeps_the_run_and_another_command_is_refused(terminals, tmp_path):
    command = coordinator(1, "--job", "study")
    description = tmp_path / ".orch/study@c0/job.json"
    terminals.type("first", *command)
    terminals.type("a", "worker")
    terminals.wait_until_told("first", "1 of 1 worker")
    terminals.await_members(1)
    before = json.loads(description.read_text())
    terminals.running["first"].kill()
    terminals.end("first")

    code, output = terminals.run(*command, "--other")
    assert code == 2
    assert "was started with other arguments of the script" in output
    assert json.loads(description.read_text()) == before

    terminals.type("second", *command)
    steps = terminals.finish("second", "a")["steps"]
    assert json.loads(description.read_text())["started_at"] == before["started_at"]
    assert len(orch_jobs.curves("study", tmp_path / ".orch")["loss"].dropna()) == steps
    assert (tmp_path / ".orch/study").stat().st_mode & 0o777 == 0o700, "it holds the checkpoints"


@pytest.mark.thorough
def test_terminals_are_reported_as_terminals_and_the_next_command_trains_what_it_says(terminals):
    terminals.type("first", "coordinator", "--job", "study", "--workers", "3", "--seed", "1", str(SMALL))
    terminals.type("a", "worker", "--node-id", "alpha")
    terminals.type("b", "worker")
    terminals.type("c", "worker")
    terminals.wait_until_told("first", "3 of 3 workers")
    hosts = {worker["host"] for worker in terminals.await_members(3)["workers"]}
    assert hosts == {"alpha", *(f"terminal-{terminals.running[name].pid}" for name in "bc")}

    terminals.running["a"].send_signal(signal.SIGINT)
    terminals.end("a")
    assert "study continues; this command left it" in terminals.output("a")
    terminals.running["b"].kill()
    terminals.end("b")

    def incidents():
        found = json.loads(terminals.run("history", "--json")[1])["incidents"]
        return [(one["kind"], one["cause"]) for one in found]

    terminals.until("the killed command", lambda: ("worker-lost", "terminal") in incidents())
    assert incidents() == [("worker-left", "SIGINT"), ("worker-lost", "terminal")]
    told = terminals.run("history")[1] + terminals.run("status")[1]
    assert "asked to leave by Ctrl-C" in told
    assert not re.search("SIGTERM|preemption|network|host (terminal|alpha)|for a host", told), told

    for terminal in ("first", "c"):
        terminals.running[terminal].kill()
        terminals.end(terminal)
    terminals.type("second", *coordinator(1, "--job", "study"))
    terminals.wait_until_told("second", "begins anew, because this command differs from the interrupted one in seed")
    terminals.type("d", "worker")
    assert terminals.finish("second", "d")["resumed_at"] == 0


def test_code_after_training_runs_again_if_the_last_worker_is_killed_during_it(terminals, tmp_path):
    script = tmp_path / "slow_end.py"
    script.write_text(SMALL.read_text() + 'if os.environ["ORCH_WORKER"] == "w0.1":\n    threading.Event().wait()\n')
    (tmp_path / "gate").touch()
    terminals.type("coordinator", *coordinator(1)[:-1], str(script))
    terminals.type("a", "worker")
    terminals.until(
        "the end of training",
        lambda: any("training ended" in path.read_text() for path in tmp_path.glob(".orch/*/events.jsonl")),
    )
    terminals.running["a"].kill()
    terminals.end("a")
    terminals.type("b", "worker")
    terminals.finish("coordinator", "b")


def test_the_coordinator_says_that_the_job_needs_a_server_too(terminals):
    terminals.type("first", *coordinator(1, "--sync", "paramserver", "--sync-opt", "servers=1"))
    terminals.wait_until_told("first", "waiting for 1 worker and 1 server: run `orch worker`")


def test_orch_worker_and_orch_dashboard_require_a_job_name_if_several_jobs_are_running(terminals):
    for job in ("one", "two"):
        terminals.type(job, *coordinator(1, "--job", job))
        terminals.wait_until_told(job, "waiting for 1 worker")
    for command in ("worker", "dashboard"):
        code, output = terminals.run(command)
        assert code == 2
        assert "with --job two or one" in output
