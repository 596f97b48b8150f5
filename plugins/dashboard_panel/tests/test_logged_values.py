"""Tests of logged values in queries and rules, of rules that are added on the page, and of Grafana's routes."""

import json

import numpy as np
import pytest
from starlette.testclient import TestClient

from orch_dashboard_panel import logged_metrics, page_rules
from orch_dashboard_panel.access_control import COOKIES_KEPT, Guard
from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.rule_book import RuleBook
from orch_dashboard_panel.rule_preview import preview
from orch_dashboard_panel.rules import read
from orch_dashboard_panel.tokens import COOKIE, Tokens

NOW = 1_800_000_000.0
TOKEN = "0123456789abcdef"
BEARER = {"authorization": f"Bearer {TOKEN}"}
WRITTEN = "# my comment\ngroups:\n- {name: mine, rules: [{alert: Written, expr: lr > 1}]}\n"


def log(board, metric, value, at_s=NOW, **labels):
    board.store.add(board.store.series_of(metric, "", tuple(sorted(labels.items()))), at_s, value)


@pytest.fixture
def board(tmp_path):
    described = {"job": "demo", "token": TOKEN, "spec": {"workers": 2, "name": "demo"}, "started_at": NOW - 60}
    (tmp_path / "job.json").write_text(json.dumps(described))
    (tmp_path / "mine.yaml").write_text(WRITTEN)
    made = DashboardState(Job(tmp_path), tmp_path / "mine.yaml", clock=lambda: NOW)
    made.job.status = {"job": "demo", "status": "running", "step": 12, "workers": []}
    made.reload_rules(NOW)
    made.store.set("orch.step.number", NOW, 12, (("orch_worker", "w0"),))
    log(made, logged_metrics.LOSS, 6.123456, orch_worker="w0")
    log(made, logged_metrics.LOGGED, 0.1, orch_name="lr")
    log(made, logged_metrics.LOGGED, 99, orch_name="orch_step_number")
    log(made, logged_metrics.EVALUATED, 7.5, orch_name="loss")
    yield made
    made.history.close()


@pytest.fixture
def api(board):
    app = Guard(create_app(board), Tokens(TOKEN))
    with TestClient(app, base_url="http://localhost:8080/api/v1/", headers=BEARER, follow_redirects=False) as client:
        yield client


def add_rule(api, name="High", expr="loss > 5", headers=None):
    return api.post("alerts/rules", json={"name": name, "expr": expr}, headers=headers)


def rules(api):
    return {rule["name"]: rule for group in api.get("alerts/rules").json()["groups"] for rule in group["rules"]}


@pytest.mark.parametrize(
    ("query", "value"),
    [
        ("lr", 0.1),
        ("lr > 0 and orch_step_number > 10", 0.1),
        ("orch_step_number and on(orch_worker) orch_train_loss_ratio > 5", 12),
        ("(lr unless orch_step_number) or (lr and orch_step_number > 20) or vector(3)", 3),
        ("lr * orch_step_number", 1.2),
        ('{"eval/loss"} > loss', 7.5),
        ("orch_step_number", 12),  # the metric wins the clash
        ('orch_train_loss_ratio{orch_worker="w1"}', 6.123456),  # as in rules for earlier releases
    ],
)
def test_a_name_finds_one_series(api, query, value):
    [series] = api.get("query", params={"query": query}).json()["data"]["result"]
    assert float(series["value"][1]) == pytest.approx(value)


def test_only_a_new_value_resolves_an_alert(api, board):
    def changes(after_s):
        found = board.alerts.evaluate(NOW + after_s)
        return [(one.state.value, one.alert.summary) for one in found if one.alert.name == "High"]

    add_rule(api, expr="loss > 5 or lr > 5")  # the rate is never logged again
    assert changes(1) == [("firing", "The value is 6.123")]
    assert changes(3600) == []
    log(board, logged_metrics.LOSS, 8, NOW + 3610, orch_worker="w1")
    assert changes(3620) == []
    log(board, logged_metrics.LOSS, 4, NOW + 3630, orch_worker="w2")
    assert [state for state, _ in changes(3640)] == ["resolved"]


def test_an_added_rule_is_changed_stored_and_removed_without_touching_the_users_file(api, tmp_path):
    add_rule(api, expr="los > 5")
    assert "loss" in rules(api)["High"]["warning"]
    add_rule(api, expr="loss > 7")
    assert (rules(api)["High"]["query"], rules(api)["High"]["warning"]) == ("loss > 7", "")
    restarted = RuleBook(tmp_path / "mine.yaml", tmp_path / page_rules.FILE)
    restarted.poll()
    assert {"High", "Written"} <= {rule.name for rule in restarted.rules.rules}
    assert api.delete("alerts/rules/High").status_code == 200
    assert api.delete("alerts/rules/Written").status_code == 404
    assert {"High", "Written"} & {*rules(api)} == {"Written"}
    assert (tmp_path / "mine.yaml").read_text() == WRITTEN


@pytest.mark.parametrize(
    "wrong",
    [{"name": "Written"}, {"name": "a/b"}, {"name": " "}, {"expr": "loss >"}, {"headers": {"authorization": ""}}],
)
def test_a_refused_rule_changes_nothing(api, wrong):
    before = rules(api)
    assert add_rule(api, **wrong).is_client_error
    assert rules(api) == before


def test_a_rule_with_spaces_in_its_name_fires_is_silenced_and_is_removed(api, board):
    assert add_rule(api, name=" Loss too  high").status_code == 200
    board.alerts.evaluate(NOW)
    api.post("silences", json={"matchers": ['alertname="Loss too high"']})
    [alert] = api.get("alerts").json()["alerts"]
    assert (alert["name"], alert["muted_by"].split()[0]) == ("Loss too high", "silence")
    assert "Loss too high" in {rule.name for rule in read(board.rulebook.text, "the copy").rules}
    assert api.delete("alerts/rules/Loss%20too%20high").status_code == 200
    assert "Loss too high" not in rules(api)


def test_the_error_of_an_added_rule_names_no_file(api):
    assert add_rule(api, expr="loss >").json()["detail"].startswith("the rule (High): expr, at character 7")


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("eval/loss > 5", '{"eval/loss"} > 5'),
        ("min_over_time(eval/later[1m]) < train/acc", 'min_over_time({"eval/later"}[1m]) < {"train/acc"}'),
        ('loss/lr > {"eval/loss"}', 'loss/lr > {"eval/loss"}'),
    ],
)
def test_a_logged_name_with_a_slash_needs_no_quotes_in_an_added_rule(api, board, typed, stored):
    log(board, logged_metrics.LOGGED, 0.5, orch_name="train/acc")
    add_rule(api, expr=typed)
    assert rules(api)["High"]["query"] == stored


def test_the_preview_reads_a_name_with_a_slash(board):
    assert preview(board.store, "eval/loss > 5", 0, np.array([NOW])).alerts_now == 1


def test_a_pattern_finds_logged_values(api):
    found = api.get("query", params={"query": '{__name__=~"loss|eval/.*"}'}).json()["data"]["result"]
    assert {series["metric"]["__name__"] for series in found} == {"loss", "eval/loss"}


def test_a_rule_that_finds_two_logged_values_reports_an_error(api, board):
    add_rule(api, expr='{__name__=~"loss|eval/loss"} > 5')
    board.alerts.evaluate(NOW)
    assert "differ only in their names" in rules(api)["High"]["error"]


@pytest.mark.parametrize("route", ["query", "query_range"])
def test_a_query_obeys_its_timeout(api, route):
    answer = api.get(route, params={"query": "loss", "timeout": "1e-9"})
    assert (answer.status_code, answer.json()["errorType"]) == (422, "timeout")


def test_a_result_with_too_many_points_is_refused(api, monkeypatch):
    monkeypatch.setattr("orch_dashboard_panel.api.metrics.POINTS_LIMIT", 100)
    assert "more than 100 points" in api.get("query_range", params={"query": "1"}).json()["error"]


def test_a_range_query_with_a_fractional_step_includes_its_end(api):
    params = {"query": "1", "start": NOW, "end": NOW + 0.3, "step": 0.1}
    assert len(api.get("query_range", params=params).json()["data"]["result"][0]["values"]) == 4


def test_a_damaged_file_of_added_rules_is_not_overwritten(api, tmp_path):
    (tmp_path / page_rules.FILE).write_text("[{")
    assert "repair or delete it" in add_rule(api).text
    assert (tmp_path / page_rules.FILE).read_text() == "[{"


@pytest.mark.parametrize(("for_s", "alerts", "alerts_now"), [(0, 2, 1), (2, 1, 0), (9, 0, 0)])
def test_the_preview_counts_the_alerts_that_a_rule_would_have_raised(board, for_s, alerts, alerts_now):
    times = NOW + np.arange(1.0, 7.0)
    for at_s, loss in zip(times, (1, 9, 9, 9, 1, 9), strict=True):
        log(board, logged_metrics.LOSS, loss, at_s)
    found = preview(board.store, "loss > 5", for_s, times)
    assert (found.alerts, found.alerts_now) == (alerts, alerts_now)


def test_the_requests_of_grafanas_metric_picker_are_answered(api):
    period = {"start": NOW - 3600, "end": NOW}
    names = api.get("label/__name__/values", params={**period, "limit": 40000}).json()["data"]
    assert {"loss", "lr", "eval/loss", "orch_step_number"} <= {*names}
    assert api.get("metadata").json()["data"]["lr"][0]["type"] == "gauge"
    form = {**period, "match[]": '{__name__="orch_step_number"}'}
    assert api.post("labels", data=form).json() == {"status": "success", "data": ["__name__", "orch_worker"]}
    assert api.post("series", data=form).json()["data"] == [{"__name__": "orch_step_number", "orch_worker": "w0"}]
    assert api.get("label/orch_worker/values", params={"end": NOW - 60}).json()["data"] == []
    health = api.post("query", data={"query": "1+1", "time": 4}).json()["data"]
    assert (health["resultType"], *map(float, health["result"])) == ("scalar", 4, 2)


def test_signing_in_expires_only_the_oldest_cookies_of_other_jobs(api):
    names = [f"{COOKIE}_{number:08x}" for number in range(COOKIES_KEPT + 2)]
    cookies = "; ".join(f"{name}=1" for name in ["jupyter", *names])
    answer = api.get(f"http://localhost:8080/?token={TOKEN}", headers={"cookie": cookies})
    expired = [line.partition("=")[0] for line in answer.headers.get_list("set-cookie") if "Max-Age=0" in line]
    assert expired == names[:2]
