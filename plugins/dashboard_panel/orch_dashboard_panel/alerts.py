"""Evaluation of alert rules, and the state of the resulting alerts.

An alert is one rule with one set of labels. It is *pending* while its expression holds and `for` has not passed, then
*firing*, and *resolved* once the expression no longer holds and `keep_firing_for` has passed. Silences (created by
users) and inhibitions (from the rule file) only suppress notifications. This module has no clock, thread or network:
the caller drives it through `Alerts.evaluate`.
"""

import hashlib
import json
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

import numpy as np

from orch_dashboard_panel import alert_message_renderer
from orch_dashboard_panel.metric_names import Labels
from orch_dashboard_panel.promql import Expression, QueryError, QueryTimeout, Row, evaluate
from orch_dashboard_panel.promql.evaluate import select
from orch_dashboard_panel.promql.syntax import Matcher, selectors_in
from orch_dashboard_panel.rules import (
    SEVERITIES,
    AlertRule,
    Group,
    RecordingRule,
    Rule,
    RuleError,
    RuleFile,
    level_of,
    matcher,
)
from orch_dashboard_panel.store import Store

ALERTS_LIMIT = 1000  # per rule
SILENCES_LIMIT = 1000
RULE_TIMEOUT_S = 2.0  # of CPU time for one evaluation, during which the dashboard does nothing else
TIMEOUT_PAUSE_S = 60.0  # before a rule that has timed out is evaluated again
MAX_DOWNTIME_S = 3600.0  # a saved alert is restored only if the dashboard was down for at most this long

type Key = tuple[str, str, Labels]  # group, rule's name, labels


class State(StrEnum):
    INACTIVE = "inactive"  # a rule without alerts
    PENDING = "pending"
    FIRING = "firing"
    RESOLVED = "resolved"


@dataclass(slots=True)
class Alert:
    id: str
    name: str
    labels: dict[str, str]  # with alertname and severity
    annotations: dict[str, str]
    value: float
    since_s: float  # when the expression began to hold
    state: State = State.PENDING
    fired_s: float | None = None
    resolved_s: float | None = None
    held_s: float = 0.0  # when the expression last held
    acknowledged_by: str = ""
    query: str = ""  # the rule's expression

    @property
    def severity(self) -> str:
        return self.labels.get("severity", "warning")

    @property
    def summary(self) -> str:
        return self.annotations.get("summary") or self.annotations.get("message") or self.name


@dataclass(frozen=True, slots=True)
class Transition:
    """A change of an alert's state to firing or to resolved."""

    at_s: float
    alert: Alert
    state: State


@dataclass(frozen=True, slots=True)
class Silence:
    """A period in which no notifications are sent for alerts whose labels satisfy all of `matchers`."""

    id: str
    matchers: tuple[Matcher, ...]
    starts_s: float
    ends_s: float
    creator: str = ""
    comment: str = ""

    def mutes(self, labels: Mapping[str, str], now_s: float) -> bool:
        return self.starts_s <= now_s < self.ends_s and all(m.matches(labels) for m in self.matchers)

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "matchers": [str(m) for m in self.matchers]}


@dataclass(slots=True)
class RuleHealth:
    """The result of a rule's latest evaluation, which helps users find out why an alert does not fire."""

    evaluated_s: float = 0.0
    error: str = ""
    values: list[tuple[Labels, float]] = field(default_factory=list)
    paused_until_s: float = -np.inf


# A function that evaluates a query at one time, or raises QueryError.
type InstantQuery = Callable[[Expression, Store, float], Sequence[Row]]


def instant_query(expression: Expression, store: Store, at_s: float, since_s: float = -np.inf) -> Sequence[Row]:
    rows = evaluate(expression, store, np.array([at_s]), since_s, timeout_s=RULE_TIMEOUT_S).rows
    if len({row.labels for row in rows}) < len(rows):  # alerts and recorded series do not keep the metric's name
        raise QueryError("several series differ only in their names: write a rule for each", expression.position)
    return rows


class Alerts:
    """The alerts and silences of one job.

    The `instant_query` argument is the function that evaluates a rule's expression at one time.
    """

    def __init__(self, store: Store, rules: RuleFile, instant_query: InstantQuery = instant_query) -> None:
        self._store = store
        self._instant_query = instant_query
        self.rules = rules
        self.silences: dict[str, Silence] = {}
        self.health: dict[tuple[str, str], RuleHealth] = {}
        self._active: dict[Key, Alert] = {}
        self._due_s: dict[str, float] = {}

    def replace_rules(self, rules: RuleFile) -> None:
        """Switch to new rules, and keep the alerts of each rule whose group, name and query are unchanged.

        Other alerts are dropped without being reported as resolved.
        """
        old_rules = {(group.name, rule.name, rule.query) for group in self.rules.groups for rule in group.rules}
        unchanged = {(g.name, r.name) for g in rules.groups for r in g.rules if (g.name, r.name, r.query) in old_rules}
        self._active = {key: alert for key, alert in self._active.items() if key[:2] in unchanged}
        self.health = {key: health for key, health in self.health.items() if key in unchanged}
        self._due_s.clear()  # evaluate the new rules at once, even if the job has ended
        self.rules = rules

    # ---- evaluation

    def evaluate(self, now_s: float, *, at_once: bool = False) -> list[Transition]:
        """Evaluate the rule groups that are due, and return the alerts that fired or resolved.

        With `at_once`, all groups are evaluated, whether they are due or not.
        """
        changed: list[Transition] = []
        for group in self.rules.groups:
            if at_once or now_s >= self._due_s.get(group.name, -np.inf):
                self._due_s[group.name] = now_s + group.interval_s
                changed += self._evaluate_group(group, now_s)
        return changed

    def _evaluate_group(self, group: Group, now_s: float) -> Iterable[Transition]:
        at_s = now_s - group.query_offset_s
        for rule in group.rules:
            health = self.health.setdefault((group.name, rule.name), RuleHealth())
            if now_s < health.paused_until_s:
                continue
            try:
                rows = self._instant_query(rule.expression, self._store, at_s)
                health.error = ""
            except QueryError as error:
                health.error = str(error)
                if isinstance(error, QueryTimeout):
                    health.paused_until_s = now_s + TIMEOUT_PAUSE_S
                rows = ()
            if group.limit and len(rows) > group.limit:  # as in Prometheus: discard the results and the alerts
                health.error = f"it finds {len(rows)} series; the group's limit is {group.limit}"
                rows = ()
                self._active = {key: alert for key, alert in self._active.items() if key[:2] != (group.name, rule.name)}
            health.evaluated_s = now_s
            health.values = [(row.labels, float(row.values[0])) for row in rows[:ALERTS_LIMIT]]
            if isinstance(rule, RecordingRule):
                self._record(rule, rows, at_s)
            elif not health.error:  # a failed query must not resolve alerts
                yield from self._update(group, rule, rows[:ALERTS_LIMIT], now_s)

    def _record(self, rule: RecordingRule, rows: Iterable[Row], now_s: float) -> None:
        for row in rows:
            labels = tuple(sorted({**dict(row.labels), **dict(rule.labels)}.items()))
            self._store.set(rule.name, now_s, float(row.values[0]), labels)

    def _update(self, group: Group, rule: AlertRule, rows: Iterable[Row], now_s: float) -> Iterable[Transition]:
        matching = {(group.name, rule.name, row.labels): row for row in rows}
        for key, row in matching.items():
            labels = dict(row.labels)
            value = float(row.values[0])
            alert = self._active.get(key)
            if alert is None:
                alert = self._active[key] = Alert(_id(key), rule.name, {}, {}, value, now_s)
            alert.value = value
            alert.held_s = now_s
            alert.query = rule.query
            alert.labels = {**labels, **_render_templates(rule.labels, labels, value), "alertname": rule.name}
            alert.annotations = _render_templates(rule.annotations, labels, value)
            if alert.state is State.PENDING and now_s - alert.since_s >= rule.for_s:
                alert.state = State.FIRING
                alert.fired_s = now_s
                yield Transition(now_s, alert, State.FIRING)
        for key in [key for key in self._active if key[:2] == (group.name, rule.name) and key not in matching]:
            yield from self._resolve(key, rule, now_s)

    def _resolve(self, key: Key, rule: AlertRule, now_s: float) -> Iterable[Transition]:
        alert = self._active[key]
        if alert.state is State.FIRING and now_s - alert.held_s < rule.keep_firing_for_s:
            return
        if alert.state is State.FIRING and self._awaits_logged_value(rule, now_s):
            return
        del self._active[key]
        if alert.state is State.FIRING:
            alert.state = State.RESOLVED
            alert.resolved_s = now_s
            yield Transition(now_s, alert, State.RESOLVED)

    def _awaits_logged_value(self, rule: AlertRule, now_s: float) -> bool:
        """Return whether a rule reads logged values of which none was reported lately, as while training pauses.

        Only a new value can resolve its alert. Otherwise a long recovery would resolve the alert and raise it again.
        """
        with self._store.lock:
            are_outdated = [
                now_s - series.ring.newest_s >= (selector.range_s or series.stale_after_s)
                for selector in selectors_in(rule.expression)
                for series in select(self._store, selector.matchers)
                if series.is_logged
            ]
        return bool(are_outdated) and all(are_outdated)

    # ---- across a restart

    def serialize(self, now_s: float) -> list[tuple[str, str]]:
        """Serialize each pending or firing alert as (id, JSON), for :meth:`resume` after a restart."""
        queries = self._queries()
        return [
            (alert.id, json.dumps([*key, queries[key[:2]], now_s, asdict(alert)]))
            for key, alert in self._active.items()
        ]

    def resume(self, bodies: Iterable[str], now_s: float) -> float:
        """Restore saved alerts after a restart, and return the latest time at which any of them was saved.

        `bodies` holds one JSON string per alert. An alert is skipped if its rule has changed or it was saved more than
        MAX_DOWNTIME_S ago. The downtime does not count towards the `for` duration of a pending alert.

        Raises:
            ValueError, TypeError, KeyError: A body does not have the format of :meth:`serialize`.
        """
        queries = self._queries()
        newest_s = 0.0
        for body in bodies:
            group, name, pairs, query, saved_s, fields = json.loads(body)
            alert = Alert(**{**fields, "state": State(fields["state"])})
            key = (group, name, tuple((label, value) for label, value in pairs))
            if queries.get(key[:2]) != query or now_s - saved_s > MAX_DOWNTIME_S:
                continue
            if alert.state is State.PENDING:
                alert.since_s += max(0.0, now_s - saved_s)
            newest_s = max(newest_s, saved_s)
            self._active[key] = alert
        return newest_s

    def _queries(self) -> dict[tuple[str, str], str]:
        return {(group.name, rule.name): rule.query for group in self.rules.groups for rule in group.rules}

    # ---- queries

    @property
    def active(self) -> list[Alert]:
        """The active alerts: firing before pending, then the most severe first."""
        alerts = self._active.values()
        return sorted(alerts, key=lambda a: (a.state != State.FIRING, SEVERITIES[level_of(a.severity)], a.name))

    def state_of(self, group: str, rule: str) -> State:
        """Return FIRING if any alert of the rule fires, else PENDING if any is pending, else INACTIVE."""
        states = {alert.state for key, alert in self._active.items() if key[:2] == (group, rule)}
        return next((state for state in (State.FIRING, State.PENDING) if state in states), State.INACTIVE)

    def muted_by(self, alert: Alert, now_s: float) -> str:
        """Return why the alert's notifications are suppressed: "silence ID", "inhibited by NAME", or "" if not."""
        for silence in self.silences.values():
            if silence.mutes(alert.labels, now_s):
                return f"silence {silence.id}"
        for inhibition in self.rules.inhibitions:
            if not all(m.matches(alert.labels) for m in inhibition.targets):
                continue
            for source in self._active.values():
                if source is alert or source.state is not State.FIRING:
                    continue
                same = all(source.labels.get(k, "") == alert.labels.get(k, "") for k in inhibition.equal)
                if same and all(m.matches(source.labels) for m in inhibition.sources):
                    return f"inhibited by {source.name}"
        return ""

    # ---- user actions

    def silence(self, matchers: Iterable[str], starts_s: float, ends_s: float, creator: str, comment: str) -> Silence:
        """Create and return a silence, which suppresses notifications from `starts_s` to `ends_s` (Unix times).

        `matchers` select the alerts by label, as in `alertname="Straggler"`. Raises RuleError if the silence is invalid
        or there are too many silences.
        """
        if len(self.silences) >= SILENCES_LIMIT:
            raise RuleError(f"there may be at most {SILENCES_LIMIT} silences: end some")
        parsed = tuple(matcher(text) for text in matchers)
        if not parsed:
            raise RuleError('a silence needs a matcher such as alertname="Straggler"')
        if not ends_s > starts_s:
            raise RuleError("a silence should end after it starts")
        silence = Silence(secrets.token_hex(6), parsed, starts_s, ends_s, creator, comment)
        self.silences[silence.id] = silence
        return silence

    def acknowledge(self, alert_id: str, who: str) -> Alert | None:
        """Mark an alert as seen by `who`, which stops its notifications until it resolves and fires again.

        Returns the alert, or None if no active alert has this id.
        """
        found = next((alert for alert in self._active.values() if alert.id == alert_id), None)
        if found is not None:
            found.acknowledged_by = who
        return found

    def expire_silences(self, before_s: float) -> None:
        self.silences = {key: silence for key, silence in self.silences.items() if silence.ends_s > before_s}


def _id(key: Key) -> str:
    """Return a stable alert id, derived from the rule and the labels."""
    return hashlib.sha256(repr(key).encode()).hexdigest()[:12]


def parse_silence(body: str) -> Silence:
    """Parse a silence from the JSON encoding of `Silence.to_json`."""
    fields = json.loads(body)
    return Silence(**{**fields, "matchers": tuple(matcher(text) for text in fields["matchers"])})


def _render_templates(pairs: Labels, labels: Mapping[str, str], value: float) -> dict[str, str]:
    found = {}
    for key, template in pairs:
        try:
            found[key] = alert_message_renderer.render(template, labels, value)
        except alert_message_renderer.TemplateError as error:
            found[key] = f"{template} ({error})"
    return found


def describe_rule(rule: Rule) -> dict[str, Any]:
    common = {"name": rule.name, "query": rule.query, "labels": dict(rule.labels)}
    if isinstance(rule, RecordingRule):
        return {"kind": "record", **common}
    return {
        "kind": "alert",
        **common,
        "for_s": rule.for_s,
        "keep_firing_for_s": rule.keep_firing_for_s,
        "severity": rule.severity,
        "annotations": dict(rule.annotations),
    }
