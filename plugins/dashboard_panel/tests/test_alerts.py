"""Tests of alert states, silences, inhibitions and notifications."""

import asyncio
import json
import sys
from collections.abc import Callable
from dataclasses import replace
from email.message import Message
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.error import HTTPError

import pytest

from orch_dashboard_panel.alerts import Alerts, State, parse_silence
from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.notify import ATTEMPTS, Grouping, Sender, fingerprint
from orch_dashboard_panel.promql import QueryTimeout
from orch_dashboard_panel.rules import RuleError, read
from orch_dashboard_panel.store import Store

T0 = 1_800_000_000.0
RULES = """
groups:
- name: g
  rules:
  - alert: Hot
    expr: heat > 10
    for: 2s
    keep_firing_for: 3s
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.worker }} has {{ $value }}'}
  - alert: Burnt
    expr: heat > 100
    labels: {severity: critical}
  - record: heat:max
    expr: max(heat)
inhibit_rules:
- {source_matchers: [alertname="Burnt"], target_matchers: [alertname="Hot"], equal: [worker]}
x-orch: {receivers: [{name: ops, command: ["true"], group_wait: 1s, group_interval: 5s, repeat_interval: 1m}]}
"""


class Rig:
    """A test rig with a store, its alerts, and a simulated clock."""

    def __init__(self, rules: str = RULES) -> None:
        self.store = Store()
        self.alerts = Alerts(self.store, read(rules, "f"))
        self.grouping = Grouping()
        self.now_s = T0

    def second(self, **heat: float) -> list[tuple[str, str]]:
        """Advance one second, set each worker's `heat` gauge, and return the alert transitions as (name, state)."""
        self.now_s += 1
        for worker, value in heat.items():
            series = self.store.series_of(Metric("heat", Kind.GAUGE), "", (("worker", worker),))
            assert series
            self.store.add(series, self.now_s, value)
        changed = self.alerts.evaluate(self.now_s)
        return [(t.alert.name, t.state.value) for t in changed]

    def notifications(self) -> list[tuple[str, int, int]]:
        due = self.grouping.due(self.alerts, self.now_s)
        return [(n.alertname, len(n.firing), len(n.resolved)) for n in due]


def test_pending_firing_resolved() -> None:
    rig = Rig()
    assert [rig.second(w0=20) for _ in range(3)] == [[], [], [("Hot", "firing")]]
    [alert] = rig.alerts.active
    assert (alert.state, alert.summary, alert.labels["severity"]) == (State.FIRING, "w0 has 20", "warning")
    assert [rig.second(w0=5) for _ in range(3)] == [[], [], [("Hot", "resolved")]]
    assert rig.alerts.active == []


def test_a_short_rise_is_pending_only_and_keep_firing_for_bridges_a_dip() -> None:
    rig = Rig()
    assert [rig.second(w0=20), rig.second(w0=5)] == [[], []]
    for _ in range(3):
        rig.second(w0=20)
    assert [rig.second(w0=5), rig.second(w0=20), rig.second(w0=5)] == [[], [], []]
    assert rig.alerts.active[0].state is State.FIRING


def _restarted(rig: Rig, downtime_s: float, rules: str = RULES) -> Rig:
    """Simulate a dashboard restart: return a new rig, `downtime_s` later, with the saved alerts restored."""
    later = Rig(rules)
    later.now_s = rig.now_s + downtime_s
    saved_s = later.alerts.resume([body for _, body in rig.alerts.serialize(rig.now_s)], later.now_s)
    later.grouping.resume(later.alerts, saved_s)
    return later


def test_a_restart_neither_ends_nor_repeats_an_alert() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=20)
    [alert] = rig.alerts.active
    assert rig.alerts.acknowledge(alert.id, "me")
    later = _restarted(rig, 60)
    assert later.second(w0=20) == []
    [again] = later.alerts.active
    assert (again.id, again.fired_s, again.acknowledged_by) == (alert.id, alert.fired_s, "me")
    assert [later.second(w0=5) for _ in range(3)] == [[], [], [("Hot", "resolved")]]


def test_a_restart_does_not_resend_notifications() -> None:
    rig = Rig()
    for _ in range(10):
        rig.second(w0=20)
    later = _restarted(rig, 10)
    notifications = []
    for _ in range(60):
        later.second(w0=20)
        notifications += later.notifications()
    assert notifications == [("Hot", 1, 0)], "repeated after a minute, as ever"
    for _ in range(10):
        later.second(w0=5)
        notifications += later.notifications()
    assert notifications[1:] == [("Hot", 0, 1)], "the resolution is sent"


def test_an_alert_that_fired_just_before_a_restart_is_sent_afterwards() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=20)
    later = _restarted(rig, 5)
    later.second(w0=20)
    assert later.notifications() == []
    later.second(w0=20)
    assert later.notifications() == [("Hot", 1, 0)]


def test_downtime_does_not_count_for_a_pending_alert() -> None:
    rig = Rig()
    rig.second(w0=20)
    later = _restarted(rig, 60)
    assert [later.second(w0=20), later.second(w0=20)] == [[], [("Hot", "firing")]]
    fresh = Rig()
    assert [fresh.second(w0=20), fresh.second(w0=20)] == [[], []], "without saved alerts the wait restarts"


@pytest.mark.parametrize(
    ("downtime_s", "rules"),
    [(3700, RULES), (60, RULES.replace("heat > 10\n", "heat > 11\n"))],
    ids=["too long", "another rule"],
)
def test_a_saved_alert_is_dropped_if_it_is_too_old_or_its_rule_has_changed(downtime_s: float, rules: str) -> None:
    rig = Rig()
    rig.second(w0=20)
    assert rig.alerts.active
    assert _restarted(rig, downtime_s, rules).alerts.active == []


def test_a_rule_is_firing_if_any_of_its_alerts_is_firing() -> None:
    rig = Rig()
    states = []
    for heats in ({"w0": 5}, {"w0": 20}, {"w0": 20}, {"w0": 20, "w1": 20}, {"w0": 20, "w1": 20}):
        rig.second(**heats)
        states.append(rig.alerts.state_of("g", "Hot").value)
    assert states == ["inactive", "pending", "pending", "firing", "firing"]
    assert rig.alerts.state_of("g", "Burnt") is State.INACTIVE


def test_a_recording_rule_is_a_series() -> None:
    rig = Rig()
    rig.second(w0=3, w1=8)
    [series] = rig.store.named("heat:max")
    assert series.ring.newest == 8


def test_the_source_of_an_inhibition_mutes_its_own_worker_only() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=200, w1=20)
    muted = {(a.name, a.labels["worker"]): rig.alerts.muted_by(a, rig.now_s) for a in rig.alerts.active}
    assert muted == {("Burnt", "w0"): "", ("Hot", "w0"): "inhibited by Burnt", ("Hot", "w1"): ""}


def test_a_silence_mutes_while_it_lasts_and_survives_as_json() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=20)
    [alert] = rig.alerts.active
    made = rig.alerts.silence(['alertname="Hot"', "worker=~w.*"], T0, rig.now_s + 2, "me", "known")
    assert rig.alerts.muted_by(alert, rig.now_s) == f"silence {made.id}"
    assert rig.alerts.muted_by(alert, rig.now_s + 2) == ""
    assert parse_silence(json.dumps(made.to_json())) == made
    rig.alerts.expire_silences(rig.now_s + 3)
    assert not rig.alerts.silences


@pytest.mark.parametrize(
    ("matchers", "ends", "message"),
    [([], 1, "needs a matcher"), (["x"], 1, "not a valid matcher"), (["a=b"], 0, "end after")],
)
def test_an_invalid_silence_is_refused(matchers: list[str], ends: int, message: str) -> None:
    with pytest.raises(RuleError, match=message):
        Rig().alerts.silence(matchers, T0, T0 + ends, "", "")


def test_many_alerts_of_one_name_are_one_notification() -> None:
    rig = Rig()
    heats = {f"w{k}": 20.0 for k in range(50)}
    notifications = []
    for _ in range(6):
        rig.second(**heats)
        notifications += rig.notifications()
    assert notifications == [("Hot", 50, 0)]
    for _ in range(60):
        rig.second(**heats)
        notifications += rig.notifications()
    assert notifications == [("Hot", 50, 0), ("Hot", 50, 0)], "repeated after a minute"
    for _ in range(8):
        rig.second(**dict.fromkeys(heats, 1.0))
        notifications += rig.notifications()
    assert notifications[2:] == [("Hot", 0, 50)]
    for _ in range(80):
        rig.second(**dict.fromkeys(heats, 1.0))
        assert rig.notifications() == []


def test_a_later_alert_is_sent_after_the_group_interval() -> None:
    rig = Rig()
    notifications = []
    for second in range(12):
        rig.second(w0=20, **({"w1": 20.0} if second > 3 else {}))
        notifications += [(second, *notification) for notification in rig.notifications()]
    assert notifications == [(3, "Hot", 1, 0), (8, "Hot", 2, 0)]


def test_an_acknowledged_alert_sends_no_notifications() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=20)
    assert rig.alerts.acknowledge("0" * 12, "me") is None
    assert rig.alerts.acknowledge(rig.alerts.active[0].id, "me") is rig.alerts.active[0]
    for _ in range(5):
        rig.second(w0=20)
        assert rig.notifications() == []


def test_replacing_the_rules_keeps_the_alerts_of_unchanged_rules() -> None:
    rig = Rig()
    for _ in range(3):
        rig.second(w0=200)
    rig.alerts.replace_rules(read(RULES.replace("heat > 100", "heat > 150"), "f"))
    assert [(a.name, a.state.value) for a in rig.alerts.active] == [("Hot", "firing")]


def test_a_failing_rule_reports_its_error_and_resolves_no_alert() -> None:
    failing = "groups: [{name: g, rules: [{alert: A, expr: 'heat > 1 and on (x) (heat / on (x) heat)'}]}]"
    rig = Rig(failing)
    rig.second(w0=20)
    assert rig.alerts.health["g", "A"].error == ""
    assert [a.name for a in rig.alerts.active] == ["A"]
    rig.second(w0=20, w1=20)
    assert "several series match" in rig.alerts.health["g", "A"].error
    assert [a.name for a in rig.alerts.active] == ["A"]


def test_a_rule_that_finds_more_than_its_groups_limit_has_no_alerts() -> None:
    """Prometheus, "Limiting alerts and series": "_all_ alerts for the rule ... are cleared"."""
    rig = Rig("groups: [{name: g, limit: 2, rules: [{alert: A, expr: heat > 1}, {record: r, expr: heat}]}]")
    rig.second(w0=20, w1=20)
    assert [a.name for a in rig.alerts.active] == ["A", "A"]
    assert len(rig.store.named("r")) == 2
    assert rig.second(w0=20, w1=20, w2=20) == []
    assert rig.alerts.active == []
    assert len(rig.store.named("r")) == 2
    assert "limit is 2" in rig.alerts.health["g", "A"].error


def test_a_group_with_an_offset_looks_into_the_past() -> None:
    rig = Rig("groups: [{name: g, query_offset: 2s, rules: [{alert: A, expr: heat > 10}]}]")
    assert [len(rig.second(w0=heat)) for heat in (20, 5, 5, 5)] == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("labels", "expected"),
    [({}, 14695981039346656037), ({"name": "garland, briggs", "fear": "love is not enough"}, 5799056148416392346)],
)
def test_a_fingerprint_is_that_of_prometheus(labels: dict[str, str], expected: int) -> None:
    """The expected values are from model/signature_test.go in prometheus/common."""
    assert int(fingerprint(labels), 16) == expected


def test_a_notification_has_all_fields_of_alertmanagers_format() -> None:
    """The fields are listed under "webhook_config" in Alertmanager's documentation."""
    rig = Rig(RULES.replace("summary:", "about: heat, summary:"))
    while not (due := rig.grouping.due(rig.alerts, rig.now_s)):
        rig.second(w0=20, w1=30)
    payload = due[0].to_json("http://localhost:8080/")
    assert payload.keys() == {
        *("version", "groupKey", "truncatedAlerts", "status", "receiver", "groupLabels", "commonLabels"),
        *("commonAnnotations", "externalURL", "alerts"),
    }
    assert payload["commonLabels"] == {"alertname": "Hot", "severity": "warning"}
    assert payload["commonAnnotations"] == {"about": "heat"}
    assert payload["externalURL"] == "http://localhost:8080"
    alert = payload["alerts"][0]
    fields = {"status", "labels", "annotations", "startsAt", "endsAt", "generatorURL", "fingerprint"}
    assert fields <= alert.keys()
    assert alert["generatorURL"] == "http://localhost:8080/#explore/heat%20%3E%2010"
    assert alert["fingerprint"] == fingerprint(alert["labels"])


def one_notification(rules: str) -> Any:
    rig = Rig(rules)
    for _ in range(4):
        rig.second(w0=20)
        due = rig.grouping.due(rig.alerts, rig.now_s)
        if due:
            return due[0]
    raise AssertionError


async def skip_pause(_: float) -> None:
    pass


def test_a_command_gets_alertmanagers_json(run: Callable[..., Any], tmp_path: Path) -> None:
    word = f"import sys; open({str(tmp_path / 'got')!r}, 'w').write(sys.stdin.read())"
    rules = RULES.replace('command: ["true"]', f"command: {json.dumps([sys.executable, '-c', word])}")

    async def main() -> dict[str, str]:
        sender = Sender()
        sender.send(one_notification(rules))
        await sender.drained()
        await sender.close()
        return sender.failures

    assert run(main()) == {}
    got = json.loads((tmp_path / "got").read_text())
    assert (got["version"], got["status"], got["receiver"]) == ("4", "firing", "ops")
    [alert] = got["alerts"]
    assert alert["labels"] == {"alertname": "Hot", "severity": "warning", "worker": "w0"}
    assert alert["startsAt"].endswith("Z")


def test_a_webhook_receives_posts_and_its_failures_are_recorded(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")  # must be bypassed for a local webhook
    got: list[dict[str, Any]] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.headers["authorization"] == "Basic b3BzOnBAc3M="  # ops:p@ss
            got.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            if 1 < len(got) <= 1 + ATTEMPTS:
                self.wfile.write(b"not HTTP\r\n")
                return
            self.send_response(200 if len(got) == 1 else 500)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Hook)
    thread = Thread(target=server.serve_forever)
    thread.start()
    rules = RULES.replace('command: ["true"]', f"webhook: 'http://ops:p%40ss@127.0.0.1:{server.server_port}/hook'")

    async def main() -> list[dict[str, str]]:
        sender, seen = Sender(skip_pause), []
        for _ in range(3):
            sender.send(one_notification(rules))
            await sender.drained()
            seen.append(dict(sender.failures))
        await sender.close()
        return seen

    try:
        first, second, third = run(main())
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
    assert (first, len(got)) == ({}, 1 + 2 * ATTEMPTS)
    assert "not HTTP" in second["ops"]
    assert "500" in third["ops"]


def scripted_webhook(monkeypatch: pytest.MonkeyPatch, *codes: int) -> list[dict[str, Any]]:
    """Answer the first posts with the errors `codes`, accept the others, and return the list that collects all."""
    got: list[dict[str, Any]] = []

    async def post(address: str, body: bytes) -> None:
        got.append(json.loads(body))
        if len(got) <= len(codes):
            with HTTPError(address, codes[len(got) - 1], "refused", Message(), None) as error:
                raise error

    monkeypatch.setattr("orch_dashboard_panel.notify._post", post)
    return got


HOOKED = RULES.replace('command: ["true"]', "webhook: 'http://localhost/replaced'")


@pytest.mark.parametrize(
    ("codes", "pauses_s", "is_delivered"),
    [
        ([503], [1], True),
        ([429, 408, 500], [1, 2, 4], True),
        ([404], [], False),
        ([503] * 99, [1, 2, 4, 8, 16, *[30] * 9], False),
    ],
)
def test_a_delivery_is_retried_a_bounded_number_of_times_if_its_failure_may_pass(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, codes: list[int], pauses_s: list[int], is_delivered: bool
) -> None:
    got = scripted_webhook(monkeypatch, *codes)
    paused_s: list[float] = []

    async def pause(seconds: float) -> None:
        paused_s.append(seconds)

    async def main() -> dict[str, str]:
        sender = Sender(pause)
        sender.send(one_notification(HOOKED))
        await sender.drained()
        await sender.close()
        return sender.failures

    assert (run(main()) == {}) == is_delivered
    assert (paused_s, len(got)) == (pauses_s, len(pauses_s) + 1)


def test_a_retry_delays_only_later_notifications_of_its_own_alert_and_receiver(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    got = scripted_webhook(monkeypatch, 503)
    firing = one_notification(HOOKED)

    async def main() -> None:
        paused, resumed = asyncio.Event(), asyncio.Event()

        async def pause(_: float) -> None:
            paused.set()
            await resumed.wait()

        sender = Sender(pause)
        sender.send(firing)
        firing.firing[0].state = State.RESOLVED
        sender.send(replace(firing, firing=(), resolved=firing.firing))
        await paused.wait()
        sender.send(replace(firing, alertname="Other"))
        sender.send(replace(firing, receiver=replace(firing.receiver, name="chat")))
        resumed.set()
        await sender.drained()
        await sender.close()

    run(main())
    order = [(one["receiver"], one["groupLabels"]["alertname"]) for one in got]
    assert order == [("ops", "Hot"), ("ops", "Other"), ("chat", "Hot"), ("ops", "Hot"), ("ops", "Hot")]
    assert [one["alerts"][0]["status"] for one in got[-2:]] == ["firing", "resolved"]


def test_a_rule_that_times_out_reports_it_and_pauses() -> None:
    asked_s = []

    def query(_: Any, __: Store, at_s: float) -> Any:
        asked_s.append(at_s)
        raise QueryTimeout("too slow", 0)

    alerts = Alerts(Store(), read("groups: [{name: g, rules: [{alert: A, expr: x}]}]", "f"), query)
    for second in range(100):
        alerts.evaluate(second)
    assert asked_s == [0, 60]
    assert "too slow" in alerts.health["g", "A"].error
