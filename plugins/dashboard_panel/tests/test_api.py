"""In-process tests of the REST API and the WebSocket stream, without sockets."""

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx2
import numpy as np
import pytest
from starlette.testclient import TestClient

from orch_dashboard_panel import metric_spelling_hints
from orch_dashboard_panel.access_control import Guard
from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.insights import Insight
from orch_dashboard_panel.job_client import Job, JobError
from orch_dashboard_panel.live_feed import QUEUE_LIMIT, TOPICS_LIMIT, VIEWERS_LIMIT, Feed, StreamError
from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.rules import read
from orch_dashboard_panel.store import Event, Phase, Span
from orch_dashboard_panel.tokens import Tokens

pytestmark = pytest.mark.slow

NOW = 1_800_000_000.0
TOKEN = "0123456789abcdef"
BEARER = {"authorization": f"Bearer {TOKEN}"}
TRACE = "ab" * 16
STREAM = "ws://localhost:8080/api/v1/stream"


@pytest.fixture
def board(tmp_path: Path) -> Iterator[DashboardState]:
    secrets = {"consensus_options": {"password": TOKEN}, "telemetry_options": {"api-key": TOKEN}}
    spec = {"workers": 2, "name": "demo", **secrets}
    described = {"job": "demo", "token": TOKEN, "spec": spec, "started_at": NOW - 60}
    (tmp_path / "job.json").write_text(json.dumps(described))
    made = DashboardState(Job(tmp_path), tmp_path / "alerts.yaml", clock=lambda: NOW)
    made.job.status = {"job": "demo", "status": "running", "step": 12, "leader": "c0", "workers": [{"id": "w0.1"}]}
    fill(made)
    yield made
    made.history.close()


def fill(board: DashboardState) -> None:
    store = board.store
    load = Metric("orch.train.load", Kind.GAUGE, "1", "The load")
    for worker in ("w0", "=w1"):
        series = store.series_of(load, "", (("orch_worker", worker),))
        assert series
        for second in range(60):
            store.add(series, NOW - 59 + second, float("nan") if second == 30 else 60.0 - second)
    for le, count in (("0.1", 2.0), ("+Inf", 3.0)):
        series = store.series_of(Metric("orch.step.duration", Kind.HISTOGRAM, "s"), "bucket", (("le", le),))
        assert series
        store.add(series, NOW, count)
    resource = {"orch.worker": "w0"}
    store.add_span(Span(TRACE, "r", "", "recovery", NOW - 10, NOW - 9.9, {"orch.view": 3}, resource))
    store.add_span(Span(TRACE, "d", "r", "detect", NOW - 10, NOW - 9.98, {}, resource))
    store.add_span(
        Span("cd" * 16, "v", "", "view", NOW - 9.9, NOW - 9.9, {"orch.view": 3, "orch.reason": "w1 died"}, {})
    )
    store.add_event(Event(NOW - 10, "lost", "w1 is gone", "warning"))
    store.add_phases([Phase(NOW - 1, NOW - 0.9, 11, "w0", "sync")])


@pytest.fixture
def ask(board: DashboardState) -> Iterator[Callable[..., httpx2.Response]]:
    app = Guard(create_app(board), Tokens(TOKEN))
    with TestClient(app, base_url="http://localhost:8080", headers=BEARER, follow_redirects=False) as client:
        yield client.request


Ask = Callable[..., httpx2.Response]


def test_the_job_is_described(ask: Ask) -> None:
    job = ask("GET", "/api/v1/job").json()
    assert (job["name"], job["status"]["step"], job["spec"]["workers"]) == ("demo", 12, 2)
    assert job["started_at"].endswith("Z")
    assert TOKEN not in ask("GET", "/api/v1/job").text
    assert ask("GET", "/api/v1/cluster").json()["leader"] == "c0"
    assert ask("GET", "/api/v1/workers").json() == {"workers": [{"id": "w0.1"}]}
    assert ask("GET", "/api/v1/views").json()["views"][0]["reason"] == "w1 died"


def test_a_view_whose_leader_died_before_it_told_is_known_from_its_event(ask: Ask, board: DashboardState) -> None:
    text = "view 4: w0.1, w2.1 (w1.1 was killed by signal 9 (SIGKILL))"
    board.store.add_event(Event(NOW, "orch.view", text, "info", {"orch.view": 4}))
    views = ask("GET", "/api/v1/views").json()["views"]
    assert [view["number"] for view in views] == [4, 3]
    assert (views[0]["members"], views[0]["at_s"]) == (["w0.1", "w2.1"], NOW)
    assert views[0]["reason"] == "w1.1 was killed by signal 9 (SIGKILL)"


def test_views_come_from_the_fields_of_this_runs_events(ask: Ask, board: DashboardState) -> None:
    board.job.status["continues"] = ["previous"]
    for at_s, number in ((NOW - 100, 9), (NOW, 4)):
        fields: dict[str, Any] = {"orch.view": number, "orch.workers": "w0.1,w2.1", "orch.cause": "death"}
        board.store.add_event(Event(at_s, "orch.view", "any wording", "info", fields))
    newest = ask("GET", "/api/v1/views").json()["views"][0]
    assert newest == {"number": 4, "members": ["w0.1", "w2.1"], "cause": "death", "reason": "any wording", "at_s": NOW}


def test_an_incident_gets_only_a_recovery_of_its_own_run(ask: Ask, board: DashboardState) -> None:
    runs = [{"number": 1, "started_at": NOW - 500}, {"number": 2, "started_at": NOW - 60}]
    board.job.status["history"] = {"runs": runs, "incidents": [{"run": run, "views": [2, 3]} for run in (1, 2)]}
    earlier, later = ask("GET", "/api/v1/history").json()["incidents"]
    assert (earlier["recovery"], later["recovery"]["trace"]) == (None, TRACE)


@pytest.mark.parametrize(("age_s", "received_s"), [(1, None), (30, NOW - 30)])
def test_an_old_status_has_its_time(ask: Ask, board: DashboardState, age_s: float, received_s: float | None) -> None:
    board.job.status_at_s = NOW - age_s
    assert ask("GET", "/api/v1/job").json()["status"].get("received_s") == received_s


def test_without_a_leader_no_link_is_known_to_work(ask: Ask, board: DashboardState) -> None:
    rows = [{"id": "w0.1"}, {"id": "w1.1"}]
    board.job.status |= {"stale": True, "leader": None, "workers": rows, "view": {"members": ["w0.1", "w1.1"]}}
    assert ask("GET", "/api/v1/reach").json()["unknown"] == [["w0.1", "w1.1"], ["w1.1", "w0.1"]]


def test_a_query_has_prometheus_form(ask: Ask) -> None:
    answer = ask("GET", "/api/v1/query", params={"query": 'orch_train_load_ratio{orch_worker="w0"}'}).json()
    assert answer == {
        "status": "success",
        "data": {
            "resultType": "vector",
            "result": [{"metric": {"__name__": "orch_train_load_ratio", "orch_worker": "w0"}, "value": [NOW, "1.0"]}],
        },
    }
    scalar = ask("GET", "/api/v1/query", params={"query": "1 + 1", "time": "2027-01-15T08:00:00Z"}).json()
    assert scalar["data"] == {"resultType": "scalar", "result": [NOW, "2.0"]}
    params = {"query": '{"orch.train.load", orch_worker="w0"}', "start": NOW - 31, "end": NOW - 27, "step": 2}
    [line] = ask("GET", "/api/v1/query_range", params=params).json()["data"]["result"]
    assert line["values"] == [[NOW - 31, "32.0"], [NOW - 29, "NaN"], [NOW - 27, "28.0"]]


def test_a_query_may_be_posted_and_its_step_be_a_duration(ask: Ask) -> None:
    """Prometheus, "HTTP API": parameters go "directly in the request body"; `step=<duration | float>`. No token."""
    params = {"query": '{"orch.train.load", orch_worker="w0"}', "start": str(NOW - 30), "end": str(NOW), "step": "15s"}
    got = ask("GET", "/api/v1/query_range", params=params)
    assert [at for at, _ in got.json()["data"]["result"][0]["values"]] == [NOW - 30, NOW - 15, NOW]
    assert ask("POST", "/api/v1/query_range", data=params).json() == got.json()
    assert ask("POST", "/api/v1/query?query=2", data={"query": "1"}).json()["data"]["result"] == [NOW, "1.0"]
    evil = {"origin": "http://evil.example"}
    assert ask("POST", "/api/v1/query", data={"query": "1"}, headers=evil).status_code == 403


@pytest.mark.parametrize(
    ("path", "params", "code", "kind"),
    [
        ("query", {}, 400, "bad_data"),
        ("query", {"query": "sum("}, 400, "bad_data"),
        ("query_range", {"query": "x", "step": "soon"}, 400, "bad_data"),
        ("query_range", {"query": "x", "step": "0"}, 400, "bad_data"),
        ("query", {"query": "orch_train_load_ratio / on () orch_train_load_ratio"}, 422, "execution"),
    ],
)
def test_what_is_wrong_with_a_query_is_said_as_prometheus_says_it(
    ask: Ask, path: str, params: dict[str, str], code: int, kind: str
) -> None:
    """Prometheus, "HTTP API": 400 "when parameters are missing or incorrect", 422 when one "can't be executed"."""
    for answer in (ask("GET", f"/api/v1/{path}", params=params), ask("POST", f"/api/v1/{path}", data=params)):
        said = answer.json()
        assert (answer.status_code, said["status"], said["errorType"]) == (code, "error", kind)
        assert said["error"]


@pytest.mark.parametrize(
    ("path", "params", "said"),
    [
        ("query", {"query": "rate(x)"}, "at character 6"),
        ("query_range", {"query": "x", "start": 2, "end": 1}, "start should not be after end"),
        ("query_range", {"query": "x", "start": 0, "end": 1e6, "step": 1}, "larger step"),
        ("query", {"query": "x", "time": "tomorrow"}, "time"),
        ("query", {}, "query: Field required"),
        ("series", {"match": "rate(x[5m])"}, "a selector and nothing else"),
        ("series", {"match": "x{"}, "at character"),
        ("export", {"format": "xml"}, "format"),
        ("events", {"limit": 0}, "limit"),
        ("traces/xyz", {}, "trace"),
    ],
)
def test_what_is_wrong_is_a_clear_4xx(ask: Ask, path: str, params: dict[str, Any], said: str) -> None:
    answer = ask("GET", f"/api/v1/{path}", params=params)
    assert 400 <= answer.status_code < 500
    assert said in answer.json().get("error", "") + answer.json().get("detail", "")


def test_everything_is_exported_as_csv_with_iso_times_and_no_formulas(ask: Ask) -> None:
    answer = ask("GET", "/api/v1/export", params={"format": "csv"})
    lines = answer.text.splitlines()
    assert answer.headers["content-type"].startswith("text/csv")
    assert lines[0] == "time_iso,time_unix,metric,le,orch_worker,value"
    assert lines[1] == "2027-01-15T07:59:01.000000Z,1799999941.000000,orch.train.load,,w0,60.0"
    assert any(",'=w1," in line for line in lines)
    assert len(lines) == 1 + 2 * 60 + 2


def test_everything_is_exported_as_json(ask: Ask) -> None:
    whole = ask("GET", "/api/v1/export").json()
    assert {"series", "events", "spans", "version"} == whole.keys()
    assert whole["series"][0]["points"][30] == ["2027-01-15T07:59:31.000000Z", None]
    one = ask("GET", "/api/v1/export", params={"match": "orch_train_load_ratio", "start": NOW - 5}).json()
    assert "events" not in one
    assert [len(series["points"]) for series in one["series"]] == [6, 6]


@pytest.mark.parametrize(
    ("match", "said"),
    [
        ("orch_train_load", "there is no metric 'orch_train_load': did you mean 'orch_train_load_ratio'?"),
        ('{"orch.train.loa"}', "did you mean 'orch.train.load'?"),
        ('orch_train_load_ratio{worker="w0"}', "these series have no label 'worker': did you mean 'orch_worker'?"),
        ('orch_train_load_ratio{orch_worker="w7"}', "no series has orch_worker='w7': there are =w1, w0"),
        ('orch_train_load_ratio{orch_worker=~"x.*"}', "no series fits all of this selector"),
    ],
)
def test_a_misspelt_selector_is_no_empty_file(ask: Ask, match: str, said: str) -> None:
    for form in ("csv", "json"):
        answer = ask("GET", "/api/v1/export", params={"match": match, "format": form})
        assert answer.status_code == 400
        assert said in answer.json()["detail"]


def test_what_has_not_happened_yet_is_an_empty_file(ask: Ask) -> None:
    for match in ('{"orch.recovery.duration"}', "orch_recovery_duration_seconds_sum"):
        assert ask("GET", "/api/v1/export", params={"match": match}).json()["series"] == []


def test_every_metric_of_orch_is_known_before_it_is_sent() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/telemetry.md").read_text()
    told = re.findall(r"^\| `([a-z._]+)` \| \S+ \| (?:gauge|counter|histogram) \|", page, re.MULTILINE)
    assert set(told) == metric_spelling_hints.SENT.keys()


def test_prometheus_can_scrape(ask: Ask) -> None:
    text = ask("GET", "/metrics").text
    assert "# HELP orch_train_load_ratio The load\n# TYPE orch_train_load_ratio gauge\n" in text
    assert 'orch_train_load_ratio{orch_worker="w0"} 1.0\n' in text
    buckets = text[text.index("# TYPE orch_step_duration_seconds histogram") :].splitlines()[1:3]
    assert buckets == [
        'orch_step_duration_seconds_bucket{le="0.1"} 2.0',
        'orch_step_duration_seconds_bucket{le="+Inf"} 3.0',
    ]


def test_catalogue_traces_events_phases_and_incidents(ask: Ask) -> None:
    catalogue = {row["name"]: row for row in ask("GET", "/api/v1/metrics").json()["metrics"]}
    assert catalogue["orch.train.load"]["series"] == 2
    assert ask("GET", "/api/v1/traces", params={"name": "detect"}).json()["total"] == 1
    assert len(ask("GET", f"/api/v1/traces/{TRACE}").json()["spans"]) == 2
    assert ask("GET", f"/api/v1/traces/{'0' * 32}").status_code == 404
    assert ask("GET", "/api/v1/events", params={"severity": "warning"}).json()["events"][0]["text"] == "w1 is gone"
    assert ask("GET", "/api/v1/events", params={"since": NOW}).json()["total"] == 0
    assert ask("GET", "/api/v1/phases").json()["phases"][0]["step"] == 11
    [incident] = ask("GET", "/api/v1/incidents").json()["incidents"]
    assert incident["parts"]["detect"]["duration_s"] == pytest.approx(0.02, abs=1e-6)
    assert incident["attributes"] == {"orch.view": 3}


def test_a_stored_checkpoints_step_does_not_count_evaluations(ask: Ask, board: DashboardState) -> None:
    about: dict[str, Any] = {"orch.checkpoint": "1a28fd39f93-step-000001300-2", "orch.step": 1351}
    board.store.add_span(Span("a", "1", "", "checkpoint", NOW, NOW + 1, about, {}))
    assert ask("GET", "/api/v1/checkpoints").json()["checkpoints"][0]["step"] == 1300


def test_a_checkpoint_is_a_row_whoever_has_told_of_it(ask: Ask, board: DashboardState) -> None:
    about: dict[str, Any] = {"orch.checkpoint": "n", "orch.step": 7}
    board.store.add_span(Span("a", "1", "2", "checkpoint", NOW, NOW + 1, {**about, "orch.reason": "disk-full"}, {}))
    board.store.add_span(Span("a", "3", "1", "copy", NOW, NOW + 0.5, {}, {}))
    [row] = ask("GET", "/api/v1/checkpoints").json()["checkpoints"]
    assert (row["step"], row["bytes"], row["reasons"], row["copy_s"]) == (7, None, ["disk-full"], 0.5)
    board.store.add_span(Span("b", "2", "", "checkpoint", NOW + 9, NOW + 9.5, {**about, "orch.bytes": 10}, {}))
    row = ask("GET", "/api/v1/checkpoints").json()["checkpoints"][0]
    assert (row["trace"], row["bytes"], row["reasons"], row["members"]) == ("b", 10, [], 1)


def test_who_hears_whom_is_told_and_streamed(ask: Ask, board: DashboardState) -> None:
    found = ask("GET", "/api/v1/reach").json()
    assert (found["leader"], found["nodes"], found["partitions"]) == ("c0", ["c0", "w0.1"], [])
    assert found["unknown"] == [["c0", "w0.1"], ["w0.1", "c0"]]


def test_alerts_rules_and_insights(ask: Ask, board: DashboardState) -> None:
    board.alerts.evaluate(NOW)
    board._insights = []
    assert ask("GET", "/api/v1/alerts").json()["rules_error"] == ""
    groups = ask("GET", "/api/v1/alerts/rules").json()["groups"]
    assert groups[0]["rules"][0]["evaluated_s"] == NOW
    assert groups[0]["rules"][0]["state"] == "inactive"
    assert ask("GET", "/api/v1/insights").json() == {"insights": []}


def test_an_alert_is_acknowledged_and_an_insight_dismissed(ask: Ask, board: DashboardState) -> None:
    board.alerts.replace_rules(read("groups: [{name: g, rules: [{alert: Low, expr: orch_train_load_ratio < 5}]}]", "f"))
    board.alerts.evaluate(NOW)
    found = ask("GET", "/api/v1/alerts").json()["alerts"][0]
    path = f"/api/v1/alerts/{found['id']}/acknowledge"
    assert ask("POST", path, json={"who": "me"}).json()["acknowledged_by"] == "me"
    assert ask("POST", f"/api/v1/alerts/{'0' * 12}/acknowledge", json={}).status_code == 404
    board._insights = [Insight("waiting", "job", "info", "t", "e", "g", "a")]
    assert [row["id"] for row in ask("GET", "/api/v1/insights").json()["insights"]] == ["waiting:job"]
    assert ask("POST", "/api/v1/insights/waiting:job/dismiss").status_code == 200
    assert ask("GET", "/api/v1/insights").json()["insights"] == []
    assert ask("POST", "/api/v1/insights/other:job/dismiss").status_code == 404


# ---- who may do what


def test_actions_take_the_token_even_on_loopback(ask: Ask, board: DashboardState) -> None:
    body = {"matchers": ['alertname="Straggler"'], "duration_s": 60}
    made = ask("POST", "/api/v1/silences", json=body)
    assert made.status_code == 201
    assert ask("GET", "/api/v1/silences").json()["silences"] == [made.json()]
    assert [json.loads(kept)["id"] for kept in board.history.load_records("silence")] == [made.json()["id"]]
    ended = f"/api/v1/silences/{made.json()['id']}"
    assert ask("DELETE", ended).status_code == 200
    assert ask("DELETE", ended).status_code == 404


def test_orders_are_the_command_lines(ask: Ask, board: DashboardState, monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[tuple[str, ...]] = []

    async def order(*words: str) -> str:
        given.append(words)
        if words[0] == "scale":
            raise JobError("scale to at most 12 workers, not to 99")
        return "w1.1 leaves"

    monkeypatch.setattr(board.job, "run_command", order)
    assert ask("POST", "/api/v1/workers/w1/drain", json={"replace": True}).json()["said"] == "w1.1 leaves"
    refused = ask("POST", "/api/v1/scale", json={"workers": 99})
    assert (refused.status_code, refused.json()["detail"]) == (409, "scale to at most 12 workers, not to 99")
    assert ask("POST", "/api/v1/workers/--all/drain", json={}).status_code == 422
    assert given == [("drain", "w1", "--replace"), ("scale", "99")]


def test_a_rule_file_is_checked(ask: Ask) -> None:
    bad = ask("POST", "/api/v1/alerts/rules/check", json={"text": "groups: 3"})
    assert (bad.status_code, bad.json()["detail"]) == (400, "the file: groups should be a list, not 3")
    assert ask("POST", "/api/v1/alerts/rules/check", json={"text": ""}).json()["rules"] == 0


# ---- the stream


def test_a_viewer_gets_what_it_subscribes_to(board: DashboardState) -> None:
    app = Guard(create_app(board), Tokens(TOKEN))
    with TestClient(app, base_url="http://localhost:8080", headers=BEARER) as client:
        with client.websocket_connect(f"{STREAM}?topics=events") as socket:
            board_event = Event(NOW, "joined", "w2 is here")
            socket.send_text("nonsense")
            assert socket.receive_json()["topic"] == "error"
            client.portal.call(board.store.add_event, board_event)
            frame = socket.receive_json()
            assert (frame["topic"], frame["data"][0]["text"]) == ("events", "w2 is here")
            socket.send_json({"op": "subscribe", "topics": ["nothing"]})
            assert "no topic 'nothing'" in socket.receive_json()["data"]
            socket.send_json(
                {"op": "subscribe", "topics": ["job", "metric:orch.train.load", "phases", "spans", "reach"]}
            )
            socket.send_text("{}")
            assert socket.receive_json()["topic"] == "error"
            client.portal.call(board.tick)
            frames = {frame["topic"]: frame["data"] for frame in (socket.receive_json() for _ in range(5))}
            assert frames["job"]["step"] == 12
            assert frames["phases"]["name"] == ["sync"]
            assert [span["name"] for span in frames["spans"]] == ["recovery", "detect", "view"]
            assert frames["reach"]["nodes"] == ["c0", "w0.1"]
            assert frames["metric:orch.train.load"][0]["values"][-1] == 1.0
        client.portal.call(lambda: None)
    assert len(board.feed) == 0


def test_a_slow_viewer_loses_frames_and_is_told(run: Callable[..., Any]) -> None:
    feed = Feed()
    slow, fast = feed.join(), feed.join()
    for viewer in (slow, fast):
        feed.subscribe(viewer, ["events"])

    async def main() -> tuple[list[Any], int]:
        got = 0
        for number in range(QUEUE_LIMIT + 10):
            feed.send("events", lambda number=number: number)
            await fast.next()
            got += 1
        return [json.loads(await slow.next()) for _ in range(10)], got

    frames, got = run(main())
    assert got == QUEUE_LIMIT + 10
    assert frames[0] == {"topic": "gap", "data": {"dropped": QUEUE_LIMIT}}
    assert [frame["data"] for frame in frames[1:]] == list(range(QUEUE_LIMIT + 1, QUEUE_LIMIT + 10))


def test_a_frame_is_made_once_for_all_viewers_and_not_at_all_for_none() -> None:
    feed, made = Feed(), []
    feed.send("events", lambda: made.append(1))
    for _ in range(3):
        feed.subscribe(feed.join(), ["events", "job"])
    feed.send("events", lambda: made.append(1))
    for _ in range(2):
        feed.send("job", lambda: {"step": 1}, is_state=True)
    assert made == [1]
    late = feed.join()
    feed.subscribe(late, ["job"])
    assert late._queue.qsize() == 1, "a state is told at once"


def test_viewers_and_topics_are_bounded() -> None:
    feed = Feed()
    viewers = [feed.join() for _ in range(VIEWERS_LIMIT)]
    with pytest.raises(StreamError, match="close some"):
        feed.join()
    with pytest.raises(StreamError, match="topics"):
        feed.subscribe(viewers[0], [f"metric:{k}" for k in range(TOPICS_LIMIT + 1)])


def test_a_job_that_is_over_stays_at_its_last_moment(run: Callable[..., Any], board: DashboardState) -> None:
    board.clock = lambda: NOW + 86_400
    board.job.status = {"status": "unknown"}
    run(board.tick())
    board.job.status = {"status": "finished"}
    run(board.tick())
    assert board.now_s == NOW
    assert board.store.named("orch.dashboard.points") == ()
    assert board.alerts.active == []


def test_a_bad_rule_file_is_an_event_and_a_firing_alert_is_one(run: Callable[..., Any], board: DashboardState) -> None:
    board.rulebook.path.write_text("groups: [{name: g, rules: [{alert: Low, expr: orch_train_load_ratio < 5}]}]")
    run(board.tick())
    fired = [event for event in board.store.events if event.name == "orch.alert.firing"]
    assert {event.text for event in fired} >= {"Low: Low"}
    history = next(row for row in board.alert_history() if row["name"] == "Low")
    assert (history["state"], history["severity"], history["value"]) == ("firing", "warning", 1.0)
    assert history["labels"]["orch_worker"] in ("w0", "=w1")
    board.rulebook.path.write_text("groups: 3")
    run(board.tick())
    assert board.store.events[-1].name == "orch.alert.rules"
    assert "groups should be a list" in board.store.events[-1].text
    assert np.isfinite(board.store.series["orch.dashboard.dropped", "", ()].ring.newest)


def test_alerts_and_who_has_seen_them_survive_a_restart(board: DashboardState, tmp_path: Path) -> None:
    text = "groups: [{name: g, rules: [{alert: High, expr: orch_train_load_ratio > 0}]}]"
    (tmp_path / "alerts.yaml").write_text(text)
    rules = read(text, "f")
    board.alerts.replace_rules(rules)
    assert board.alerts.evaluate(NOW)
    first = {alert.id: alert.labels for alert in board.alerts.active}
    assert board.alerts.acknowledge(next(iter(first)), "me")
    asyncio.run(board.close())

    again = DashboardState(Job(tmp_path), clock=lambda: NOW + 10)
    again.load()
    assert {alert.id: alert.labels for alert in again.alerts.active} == first
    assert [alert.acknowledged_by for alert in again.alerts.active if alert.id == next(iter(first))] == ["me"]
    again.history.close()
