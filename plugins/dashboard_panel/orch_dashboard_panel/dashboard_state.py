"""The dashboard's state and its periodic work: evaluating alerts, computing advice and saving telemetry to disk.

This module opens no ports. One asyncio task runs the periodic work through :meth:`DashboardState.run`, and disk writes
run in a thread. If one iteration fails, the error is logged and the next iteration runs as usual.
"""

import asyncio
import contextlib
import json
import logging
import socket
import sqlite3
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from orch_core.contracts.ids import LARGE_JOB, WorkerId, is_server
from orch_core.contracts.insight import Insight
from orch_core.host_summary import summarize_hosts
from orch_dashboard_panel import metric_summaries, page_rules, rule_file_copy
from orch_dashboard_panel.alerts import Alert, Alerts, State, Transition, instant_query, parse_silence
from orch_dashboard_panel.connectivity import HEALED, PARTITION, compute_connectivity, events_with_outages
from orch_dashboard_panel.insight_queries import InsightQueries
from orch_dashboard_panel.insights import compute, record_clock_offsets, with_step_costs
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.live_feed import METRIC, Feed
from orch_dashboard_panel.notify import Grouping, Sender
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.rule_book import RuleBook
from orch_dashboard_panel.rules import RULES_FILE, RuleError, level_of
from orch_dashboard_panel.sqlite_storage import FILE, EarlierRuns, TelemetryDatabase
from orch_dashboard_panel.status_types import DashboardFields, DashboardStatus, TelemetryState
from orch_dashboard_panel.store import Event, Logged, Store, Value, taken

TICK_S = 0.25
HOSTS_S = 1.0
STATUS_GAUGES_S = 1.0
CONNECTIVITY_INTERVAL_S = 2.0  # between two computations of a large job's connectivity
INSIGHTS_S = 10.0
SEAL_S = 30.0
DELIVERY_S = 15.0  # for the last notifications; the parent kills the process after `process.END_S`
REASON_LIMIT = 1000  # characters
LATE_S = 2.0  # points of the last seconds may still be on their way to the store
OLD_STATUS_S = 10.0  # a status is due every second, and takes some more without a leader
SENT_BY_ALL_JOBS = ("orch.raft.term", "orch.view.number", "process.uptime")
SILENCE_RETENTION_S = 86_400.0
ALERT_EVENT = "orch.alert."
HISTORY_EVENTS = frozenset({f"{ALERT_EVENT}{state}" for state in (State.FIRING, State.RESOLVED)})
STAND_IN_ALERT = "SubmittingHostLost"
DROPS = "orch.dashboard.dropped"

# Kinds of records for `TelemetryDatabase.save_records`.
SILENCES = "silence"
ALERTS = "alert"

UNREADABLE_RECORD = (RuleError, ValueError, TypeError, KeyError)  # from records of another version, which are skipped

logger = logging.getLogger(__name__)


class DashboardState:
    """The state of one job's dashboard: its telemetry store, history, alerts, insights and live feed."""

    def __init__(self, job: Job, rules: Path | None = None, clock: Callable[[], float] = time.time) -> None:
        """Open the job's telemetry database and create an empty in-memory telemetry store.

        Args:
            job: The job to show.
            rules: The user's rule file. Default: `alerts.yaml` in the job folder if it exists, else in its parent.
            clock: Returns the current Unix time.

        Raises:
            HistoryError: The history database cannot be opened.
        """
        self.job = job
        self.clock = clock
        self.store = Store(clock=clock)
        self.intake = OtlpIngester(self.store)
        self.history = TelemetryDatabase(job.folder / FILE)
        added_rules = None if job.stands_in else job.folder / page_rules.FILE
        self.rulebook = RuleBook(rules or _default_rules_path(job.folder), added_rules)
        # Rules see only this run. Otherwise the pause before a resume would look like a stall or a missing leader.
        self.alerts = Alerts(
            self.store, self.rulebook.rules, lambda query, store, at_s: instant_query(query, store, at_s, job.resumed_s)
        )
        self._insights: list[Insight] | None = []  # None: out of date
        self.dismissed: set[str] = set()  # ids of insights; an id is removed once its insight no longer applies
        self.feed = Feed()
        self.sender = Sender()
        self._grouping = Grouping()
        self.summaries = metric_summaries.Summaries(self.store)
        self._is_large = False
        self._connectivity: dict[str, Any] = {}  # the last result, which a large job reuses
        self._connectivity_s = -CONNECTIVITY_INTERVAL_S  # when it was computed
        self._due_s = {self._summarize: 0.0, self._update_insights: 0.0, self._seal: clock() + SEAL_S}
        self._due_s[self._measure_status] = 0.0
        if job.coordinators_move:
            self._due_s[self._measure_hosts] = 0.0
        self._is_on_standby = self._has_failed = self._has_earlier_runs = False
        self._copied: str | None = None  # the text of `rule_file_copy`
        self._sent_s: dict[str, float] = {}
        self.store.listeners.append(lambda event: self.feed.send("events", lambda: self._as_listed(event)))

    def load(self) -> None:
        """Load the job's saved telemetry, silences and alerts, including the telemetry from before any resume.

        Call `job.fetch_status` first. The status lists the folders of the earlier runs, and has a finished job's end
        time, which determines the period to load.
        """
        self.history.load(self.store, self.now_s)
        self.load_earlier_runs()
        self.intake.remember_stored()
        for body in self.history.load_records(SILENCES):
            with contextlib.suppress(*UNREADABLE_RECORD):
                silence = parse_silence(body)
                self.alerts.silences[silence.id] = silence
        self.reload_rules(self.clock())  # an alert is restored only if its rule is known
        saved_s = 0.0
        bodies = () if self.job.stands_in else self.history.load_records(ALERTS)  # others have sent alerts since then
        for body in bodies:
            with contextlib.suppress(*UNREADABLE_RECORD):
                saved_s = max(saved_s, self.alerts.resume([body], self.now_s))
        self._grouping.resume(self.alerts, saved_s)

    def load_earlier_runs(self) -> None:
        """Load the telemetry from before the job was resumed, unless it is already loaded.

        The job's status lists the folders of the earlier runs. A job that is still starting has no status, so call this
        method again once the status has arrived.
        """
        if self.job.earlier_runs and not self._has_earlier_runs:
            self._has_earlier_runs = True
            EarlierRuns(self.job.earlier_runs).load(self.store, self.job.resumed_s, self.now_s)

    def logged_names(self) -> list[str]:
        """Return the names of the values that the training script has logged and that arrived as telemetry."""
        return list(dict.fromkeys([*EarlierRuns(self.job.earlier_runs).logged_names(), *self.history.logged_names()]))

    def logged(self, start_s: float, end_s: float) -> Iterator[Logged]:
        """Yield the values that the training script logged per step between the Unix times `start_s` and `end_s`.

        The values come from the saved telemetry, including the telemetry from before any resume.
        """
        yield from EarlierRuns(self.job.earlier_runs).logged(start_s, end_s, self.history.first_logged())
        yield from self.history.logged(start_s, end_s)

    @property
    def now_s(self) -> float:
        """The current time, or the time at which the job ended if it is over."""
        if not self.job.is_over:
            return self.clock()
        if self.job.ended_s is not None:
            return self.job.ended_s
        newest_s = self.store.newest_s
        return newest_s if newest_s > 0 else self.clock()

    @property
    def insights(self) -> list[Insight]:
        """The current advice about the job.

        The costs of a step are those of the newest status. The advice from telemetry is expensive to compute, so it is
        computed on demand and cached for INSIGHTS_S seconds.
        """
        costs = [Insight(**fields) for fields in self.job.status.get("insights") or ()]
        if self._insights is None:
            self._insights = compute(InsightQueries(self.store, self.now_s, self.job.resumed_s, self.job.spec))
            self.dismissed &= {insight.id for insight in (*self._insights, *costs)}
        return with_step_costs(self._insights, costs)

    @property
    def is_large(self) -> bool:
        """Whether the job has so many workers that the pages summarize it by host.

        The value stays true if the job shrinks, because the store still holds the metrics of all former workers.
        """
        status = self.job.status
        sizes = (len(status.get("workers") or ()), len((status.get("view") or {}).get("members") or ()))
        self._is_large = self._is_large or max(*sizes, status.get("wanted") or 0) > LARGE_JOB
        return self._is_large

    @property
    def telemetry(self) -> TelemetryState:
        """The state of this run's telemetry: "received", "missing" (expected, but none has arrived) or "off"."""
        since_s = self.job.resumed_s
        if any(series.ring.newest_s > since_s for name in SENT_BY_ALL_JOBS for series in self.store.named(name)):
            return "received"
        may_attach = bool(self.job.host) and not self.job.is_over
        return "missing" if self.job.spec.get("telemetry") or may_attach else "off"

    async def run(self) -> None:
        """Run the periodic work, such as evaluating alerts and saving history, every TICK_S seconds until cancelled."""
        while True:
            began = time.monotonic()
            try:
                await self.tick()
            except Exception:
                logger.exception("event=tick-failed")
            await asyncio.sleep(max(0.05, TICK_S - (time.monotonic() - began)))

    async def tick(self) -> None:
        now_s = self.clock()
        self._alert(now_s)
        self._send_changes()
        for act, due_s in self._due_s.items():
            if now_s >= due_s:
                await act(now_s)

    async def close(self) -> None:
        """Save the history, raise the alert of a job that has just failed, and deliver the queued notifications."""
        await self._write(is_last=True)  # at once, because a resume may be about to move the file
        await self.job.refresh_final_status(may_run_status=bool(self.alerts.rules.receivers))
        if self.job.failure:
            self._alert(self.clock())
            await self._write(is_last=True)
        self.history.close()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.sender.drained(), DELIVERY_S)
        await self.sender.close()

    def reopen_read_only(self) -> None:
        """Reopen the telemetry database after `close`, so that open browser tabs can still show the finished job.

        The database is read-only from now on, because resuming the job may move its files at any time.
        """
        self.history.reopen_read_only()
        self._due_s.clear()
        self._insights = None

    # ---- alerts

    def _alert(self, now_s: float) -> None:
        """Evaluate the alert rules that are due and send notifications. `now_s` is the current Unix time.

        Rules are scheduled on a clock that stops when the job ends, so no rule becomes due afterwards. When the job
        fails, all rules are therefore evaluated once more, due or not. Otherwise the alert about the failure might
        never fire.
        """
        self.reload_rules(now_s)
        if is_last := bool(self.job.failure) and not self._has_failed:
            self._has_failed = True
            self.store.set("orch.job.failed", self.now_s, 1.0, (("orch_reason", self.job.failure[:REASON_LIMIT]),))
        for transition in self.alerts.evaluate(self.now_s, at_once=is_last):
            self._record_transition(transition)
        if not self.job.is_over or (is_last and self.job.has_ended_since_start):
            self._notify(now_s)

    def _notify(self, now_s: float) -> None:
        """Send the alert notifications that are due.

        While the host that submitted the job is down, a replacement dashboard runs on another host. When the original
        dashboard returns, the replacement stops receiving telemetry, so its alerts wrongly appear resolved. An idle
        replacement therefore suppresses all notifications except those about the lost host (STAND_IN_ALERT).
        """
        was_on_standby, self._is_on_standby = self._is_on_standby, self.job.stands_in and not self.job.needs_stand_in
        if was_on_standby and not self._is_on_standby:
            self._grouping = Grouping()
        for notification in self._grouping.due(self.alerts, now_s, at_once=self.job.is_over):
            if not self._is_on_standby or notification.alertname == STAND_IN_ALERT:
                self.sender.send(notification)

    def reload_rules(self, now_s: float) -> None:
        """Apply the rule files if they have changed."""
        if not self.rulebook.poll():
            return
        if self.rulebook.error:
            self.store.add_event(Event(now_s, "orch.alert.rules", self.rulebook.error, "error"))
            logger.error("event=bad-rules error=%r", self.rulebook.error)
        self.alerts.replace_rules(self.rulebook.rules)

    async def _measure_status(self, now_s: float) -> None:
        """Record for alert rules what only the job's status shows: whether a leader answers, and the servers.

        From telemetry alone, a dead coordinator looks like one that exports late or rarely.
        """
        self._due_s[self._measure_status] = now_s + STATUS_GAUGES_S
        status = self.job.status
        if not self.job.is_running or "stale" not in status or now_s - self.job.status_at_s > OLD_STATUS_S:
            return
        self.store.set("orch.leader.reachable", now_s, float(not status["stale"]))
        if self.job.spec.get("servers") and not status["stale"] and (wanted := status.get("wanted")) is not None:
            members = (WorkerId(row["id"]) for row in status.get("workers") or () if row["state"] == "member")
            self.store.set("orch.servers.members", now_s, float(sum(map(is_server, members))))
            self.store.set("orch.workers.wanted", now_s, float(wanted))

    async def _measure_hosts(self, now_s: float) -> None:
        """Record the metrics for alerts about lost hosts, such as how many more host failures the job can survive.

        Also save a copy of the alert rules, so that a replacement dashboard on another host can use them. This method
        runs only for jobs whose coordinators can move between hosts.
        """
        self._due_s[self._measure_hosts] = now_s + HOSTS_S
        status = self.job.status
        if self.job.is_over:
            return
        self.store.set("orch.coordinators.move", now_s, 1.0)
        if not status.get("stale") and (survives := status.get("survives")) is not None:
            self.store.set("orch.coordinators.redundancy", now_s, float(survives))
        if self.job.stands_in:
            here = (("host_name", socket.gethostname()),)
            self.store.set("orch.dashboard.standin", now_s, float(self.job.needs_stand_in), here)
        elif not self.rulebook.error and self._copied != (text := self.rulebook.text):
            await asyncio.to_thread(rule_file_copy.write, self.job.folder, text)
            self._copied = text

    def _record_transition(self, transition: Transition) -> None:
        """Log that an alert has fired or resolved, and store an event for the page to show."""
        alert = transition.alert
        is_firing = transition.state is State.FIRING
        severity = level_of(alert.severity).replace("critical", "error") if is_firing else "info"
        attributes: dict[str, Value] = {**alert.labels, "value": alert.value}
        name = f"{ALERT_EVENT}{transition.state.value}"
        self.store.add_event(Event(transition.at_s, name, f"{alert.name}: {alert.summary}", severity, attributes))
        log = logger.warning if is_firing else logger.info
        log("event=alert name=%s state=%s summary=%r", alert.name, transition.state.value, alert.summary)

    def describe_job(self) -> DashboardStatus:
        """Return the job's status for the pages and the REST API.

        If the job is over, the key `ended_s` holds its end time, and the newest checkpoint's age is measured at that
        time. If status updates for a running job have stopped arriving, `received_s` holds the time of the last one.
        """
        added: DashboardFields = {"telemetry": self.telemetry}
        if self.is_large:
            added["is_large"] = True
        if self.job.has_new_run():
            added["has_new_run"] = True
        status: DashboardStatus = {**self.job.status, **added}
        if not self.job.is_over:
            is_old = 0 < self.job.status_at_s < self.clock() - OLD_STATUS_S
            return {**status, "received_s": self.job.status_at_s} if is_old else status
        ended_s = self.now_s
        if (newest := status.get("checkpoint")) and newest["age_s"] is not None:
            age_s = max(0.0, float(newest["age_s"]) - (self.job.status_at_s - ended_s))
            status = {**status, "checkpoint": {**newest, "age_s": age_s}}
        return {**status, "ended_s": ended_s}

    def describe(self, alert: Alert) -> dict[str, Any]:
        return {**asdict(alert), "severity": alert.severity, "muted_by": self.alerts.muted_by(alert, self.clock())}

    def describe_alerts(self) -> list[dict[str, Any]]:
        return [self.describe(alert) for alert in self.alerts.active]

    def alert_history(self) -> list[dict[str, Any]]:
        """Return the times at which alerts fired or were resolved, newest first.

        The history is stored as events, so it survives a restart of the dashboard.
        """
        events = [event for event in self.store.all_events() if event.name in HISTORY_EVENTS]
        return [
            {
                "at_s": event.at_s,
                "state": event.name.removeprefix(ALERT_EVENT),
                "name": event.attributes.get("alertname", ""),
                "severity": event.attributes.get("severity", ""),
                "summary": event.text,
                "value": event.attributes.get("value"),
                "labels": {key: value for key, value in event.attributes.items() if key != "value"},
            }
            for event in reversed(events)
        ]

    def describe_insights(self) -> list[dict[str, Any]]:
        shown = (insight for insight in self.insights if insight.id not in self.dismissed)
        return [{"id": insight.id, **asdict(insight)} for insight in shown]

    def events(self) -> list[Event]:
        """Return the job's events, oldest first.

        A reported network partition that was really a coordinator's death is renamed to `orch.outage`.
        """
        return events_with_outages(self.store, self.job.status, self.now_s)

    def _as_listed(self, event: Event) -> list[Event]:
        """Return a new event as :meth:`events` lists it: renamed if it reports an outage, or not at all if repeated."""
        if event.name not in (PARTITION, HEALED):
            return [event]
        return [listed for listed in self.events() if listed.attributes is event.attributes]

    def describe_connectivity(self) -> dict[str, Any]:
        if not self.is_large or abs(self.clock() - self._connectivity_s) >= CONNECTIVITY_INTERVAL_S:
            self._connectivity_s = self.clock()
            found = compute_connectivity(self.job.status, self.store, self.now_s, is_large=self.is_large)
            self._connectivity = found.to_json()
        return self._connectivity

    def describe_hosts(self) -> dict[str, Any]:
        """Return a summary of each host's workers, with unusual hosts first.

        In a job with more than LARGE_JOB workers, each host's entry also has its current metrics.
        """
        summary = asdict(summarize_hosts(self.job.status))
        hosts = [{**host, "metrics": self.summaries.metrics_by_host.get(host["name"], {})} for host in summary["hosts"]]
        return {**summary, "hosts": hosts, "highest": self.summaries.highest}

    def save_silences(self) -> None:
        self.alerts.expire_silences(self.clock() - SILENCE_RETENTION_S)
        bodies = [(silence.id, json.dumps(silence.to_json())) for silence in self.alerts.silences.values()]
        self._save_records(SILENCES, bodies)

    def save_alerts(self) -> None:
        self._save_records(ALERTS, self.alerts.serialize(self.now_s))

    def _save_records(self, kind: str, bodies: list[tuple[str, str]]) -> None:
        try:
            self.history.save_records(kind, bodies)
        except sqlite3.Error as error:  # e.g. a full disk: the records stay in memory until the next restart
            logger.warning("event=not-kept kind=%s error=%r", kind, error)

    # ---- live updates

    def _send_changes(self) -> None:
        self.feed.send("job", self.describe_job, is_state=True)
        self.feed.send("alerts", self.describe_alerts, is_state=True)
        self.feed.send("insights", self.describe_insights, is_state=True)
        self.feed.send("reach", self.describe_connectivity, is_state=True)
        self._send_phases()
        if new := taken(self.store.unsent_spans):
            self.feed.send("spans", lambda: new)
        topics = self.feed.topics
        self._sent_s = {topic: at_s for topic, at_s in self._sent_s.items() if topic in topics}
        for topic in topics:
            if topic.startswith(METRIC):
                self.feed.send(topic, partial(self._new_points, topic))

    def _send_phases(self) -> None:
        """Send browsers the newly received timings of step phases, as one list per field to keep the message small."""
        if new := taken(self.store.unsent_phases):
            names = ("start_s", "end_s", "step", "worker", "name")
            self.feed.send("phases", lambda: {name: [getattr(phase, name) for phase in new] for name in names})

    def _new_points(self, topic: str) -> Any:
        since_s = self._sent_s.get(topic, self.now_s - 5.0)
        frames = []
        newest_s = since_s
        for series in self.store.named(topic.removeprefix(METRIC)):
            times, values = self.store.points(series, since_s, float("inf"))
            fresh = times > since_s
            if fresh.any():
                newest_s = max(newest_s, float(times[-1]))
                frames.append({"labels": dict(series.labels), "times": times[fresh], "values": values[fresh]})
        self._sent_s[topic] = newest_s
        return frames

    async def _summarize(self, now_s: float) -> None:
        self._due_s[self._summarize] = now_s + metric_summaries.INTERVAL_S
        if self.is_large and not self.job.is_over:
            self.summaries.record(now_s, len((self.job.status.get("view") or {}).get("members") or ()))

    async def _update_insights(self, now_s: float) -> None:
        self._due_s[self._update_insights] = now_s + INSIGHTS_S
        self._insights = None
        if self.job.is_running:
            record_clock_offsets(self.store, InsightQueries(self.store, self.now_s, self.job.resumed_s))
        counts = self.store.counts
        dropped = sum(count for reason, count in counts.items() if reason.startswith("dropped."))
        for name, value in {
            DROPS: dropped,
            "orch.dashboard.points": counts["points"],
            "orch.dashboard.series": len(self.store.series),
            "orch.dashboard.viewers": len(self.feed),
        }.items():
            if self.job.is_running:  # new points would move the apparent end of a finished job
                self.store.set(name, now_s, float(value))

    # ---- disk

    async def _seal(self, now_s: float) -> None:
        self._due_s[self._seal] = now_s + SEAL_S
        await self._write(is_last=self.job.is_over)

    async def save_logged(self) -> None:
        """Flush the values that the training script has logged from memory to the telemetry database.

        The method `logged` reads only the database, so call this method first to include the latest steps.
        """
        try:
            await asyncio.to_thread(self.history.write_logged, self.store.take_logged)
        except sqlite3.Error as error:
            self._report_write_error(error)

    def _report_write_error(self, error: sqlite3.Error) -> None:
        """Count and log a failed history write. A full disk must not take the page down."""
        self.store.counts["dropped.disk"] += 1
        logger.warning("event=history-failed error=%r", error)

    async def _write(self, *, is_last: bool) -> None:
        """Save the alerts, the training script's logged values and new telemetry to disk.

        The metric samples of the last LATE_S seconds are left for a later call, because more samples for that period
        may still arrive. `is_last` marks the final write, which includes them.
        """
        await asyncio.to_thread(self._save_records, ALERTS, self.alerts.serialize(self.now_s))
        await self.save_logged()
        until_s = self.now_s + (SEAL_S if is_last else -LATE_S)
        chunks = await asyncio.to_thread(self.store.seal, until_s, is_large=self.is_large)
        phases, spans, events = self.store.take_unsaved()
        try:
            await asyncio.to_thread(self.history.write, chunks, phases, spans, events)
        except sqlite3.Error as error:
            self._report_write_error(error)


def _default_rules_path(folder: Path) -> Path:
    own = folder / RULES_FILE
    return own if own.exists() else folder.parent / RULES_FILE
