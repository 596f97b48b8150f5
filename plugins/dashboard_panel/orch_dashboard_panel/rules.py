"""Parsing and validation of rule files in Prometheus' YAML format. Error messages give the location in the file.

There are two extensions: Alertmanager's ``inhibit_rules``, and notification receivers under ``x-orch``.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import yaml

from orch_dashboard_panel import alert_message_renderer
from orch_dashboard_panel.metric_names import Labels, plain
from orch_dashboard_panel.promql import Expression, QueryError, parse
from orch_dashboard_panel.promql.parser import seconds
from orch_dashboard_panel.promql.syntax import Kind, Matcher, kind_of
from orch_dashboard_panel.safe_regex import PatternError, fully_matches

RULES_FILE = "alerts.yaml"
SEVERITIES: Final = {"critical": 0, "error": 1, "warning": 2, "info": 3}  # their order on the page
DURATION: Final = r"(\d+(ms|[smhdwy]))+|0"
DEFAULT_INTERVAL_S = 1.0
MIN_INTERVAL_S = 0.25
SIZE_LIMIT = 1024 * 1024  # bytes
RULES_LIMIT = 1000
_NAME: Final = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")


class RuleError(ValueError):
    """A rule file, matcher or silence is invalid. For a file, the message includes the location of the error."""


@dataclass(frozen=True, slots=True)
class AlertRule:
    name: str
    query: str
    expression: Expression
    for_s: float = 0.0
    keep_firing_for_s: float = 0.0
    labels: Labels = ()  # values are templates
    annotations: Labels = ()

    @property
    def severity(self) -> str:
        return dict(self.labels)["severity"]


@dataclass(frozen=True, slots=True)
class RecordingRule:
    name: str
    query: str
    expression: Expression
    labels: Labels = ()


type Rule = AlertRule | RecordingRule


@dataclass(frozen=True, slots=True)
class Group:
    name: str
    rules: tuple[Rule, ...]
    interval_s: float = DEFAULT_INTERVAL_S
    limit: int = 0  # maximum number of series that one rule may return; 0: no limit
    query_offset_s: float = 0.0  # rules are evaluated this far in the past


@dataclass(frozen=True, slots=True)
class Inhibition:
    """A rule that suppresses notifications for some alerts while another alert fires, as in Alertmanager.

    An alert that matches `targets` is muted while an alert that matches `sources` fires, provided that both have the
    same values for the labels named in `equal`.
    """

    sources: tuple[Matcher, ...]
    targets: tuple[Matcher, ...]
    equal: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Receiver:
    """A destination for alert notifications (a webhook or a command), with its filter and timing options."""

    name: str
    webhook: str = ""
    command: tuple[str, ...] = ()
    matchers: tuple[Matcher, ...] = ()
    send_resolved: bool = True
    group_wait_s: float = 1.0
    group_interval_s: float = 10.0
    repeat_interval_s: float = 3600.0


@dataclass(frozen=True, slots=True)
class RuleFile:
    groups: tuple[Group, ...] = ()
    inhibitions: tuple[Inhibition, ...] = ()
    receivers: tuple[Receiver, ...] = ()

    @property
    def rules(self) -> list[Rule]:
        return [rule for group in self.groups for rule in group.rules]

    def __add__(self, other: RuleFile) -> RuleFile:
        """Merge two rule files. A group in `other` replaces the group with the same name."""
        names = {group.name for group in other.groups}
        kept = tuple(group for group in self.groups if group.name not in names)
        return RuleFile(kept + other.groups, self.inhibitions + other.inhibitions, self.receivers + other.receivers)


def level_of(severity: str) -> str:
    """Return the one of `SEVERITIES` that an alert's severity counts as. Rules may use any word."""
    word = severity.lower()
    if word in ("none", "debug"):
        return "info"
    return word if word in SEVERITIES else "warning"


def default_rules() -> RuleFile:
    """Return the built-in alert rules and inhibitions (rules that mute one alert while another fires).

    The inhibitions have a separate file so that the alert rules also load in Prometheus, which rejects `inhibit_rules`.
    """
    names = ("default_rules.yaml", "default_inhibitions.yaml")
    return functools.reduce(RuleFile.__add__, [read(files(__package__).joinpath(n).read_text(), n) for n in names])


def check_file(path: Path) -> RuleFile:
    """Read and parse an alert rule file. Raises RuleError if it is unreadable, too large or invalid.

    A duplicate YAML key is an error here. A running dashboard tolerates duplicates, because the file also configures
    where notifications go, so rejecting the file could leave the user without notifications.
    """
    found = read(text := file_text(path), str(path))
    nodes = [yaml.compose(text, yaml.SafeLoader)]
    seen = set()
    while nodes:
        if not isinstance(node := nodes.pop(), yaml.CollectionNode) or node in seen:  # aliases repeat nodes
            continue
        seen.add(node)
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        lines = dict[str, int]()
        for key, _ in pairs:
            if key.value in lines and key.value != "<<":
                where = f"{path}, line {key.start_mark.line + 1}"
                raise RuleError(f"{where}: {key.value!r} replaces the same key in line {lines[key.value]}: keep one")
            lines[key.value] = key.start_mark.line + 1
        nodes += [value for _, value in pairs] or node.value
    return found


def file_text(path: Path) -> str:
    """Return the text of a rule file. Raises RuleError if it is unreadable or too large."""
    try:
        if path.stat().st_size > SIZE_LIMIT:
            raise RuleError(f"{path}: a rule file may have at most {SIZE_LIMIT} bytes")
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise RuleError(f"cannot read {path}: {error}") from error


def read(text: str, source: str) -> RuleFile:
    """Parse the YAML text of a rule file, which error messages call `source`. Raises RuleError if it is invalid."""
    try:
        document = yaml.safe_load(text)
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise RuleError(f"{source}: this is not valid YAML: {' '.join(str(error).split())}") from error
    top = _Table(document if document is not None else {}, source)
    groups = tuple(_group(table) for table in top.tables("groups"))
    names = [group.name for group in groups]
    for name in names:
        if names.count(name) > 1:
            raise RuleError(f"{source}: two groups are called {name!r}")
    if sum(len(group.rules) for group in groups) > RULES_LIMIT:
        raise RuleError(f"{source}: there may be at most {RULES_LIMIT} rules")
    inhibitions = tuple(_inhibition(table) for table in top.tables("inhibit_rules"))
    extensions = top.table("x-orch")
    receivers = tuple(_receiver(table) for table in extensions.tables("receivers"))
    extensions.finish()
    top.finish()
    return RuleFile(groups, inhibitions, receivers)


def check_rule(entry: Mapping[str, Any]) -> None:
    """Raise RuleError if `entry`, one rule with the keys that it has in a rule file, is invalid."""
    _rule(_Table(dict(entry), "the rule"), {})


def matcher(text: str, where: str = "matcher") -> Matcher:
    """Parse a label matcher such as `severity="warning"`.

    Raises RuleError if `text` is invalid. The error message starts with `where`, the matcher's location in its file.
    """
    found = re.fullmatch(r"\s*([\w.]+)\s*(=~|!~|!=|=)\s*(.*?)\s*", text)
    if found is None:
        raise RuleError(f'{where}: {text!r} is not a valid matcher: write one such as severity="warning"')
    value = found[3][1:-1] if len(found[3]) > 1 and found[3][0] == found[3][-1] and found[3][0] in "\"'" else found[3]
    if "~" in found[2]:
        try:
            fully_matches(value, "")
        except PatternError as error:
            raise RuleError(f"{where}: {value!r} is not a valid regular expression: {error}") from error
    return Matcher(plain(found[1]), found[2], value)


class _Table:
    """A YAML mapping whose values are consumed by typed getters. `finish` rejects any keys that remain."""

    def __init__(self, value: Any, where: str) -> None:
        if not isinstance(value, dict):
            raise RuleError(f"{where}: expected a mapping, not {_short_repr(value)}")
        self._remaining = dict(value)
        self.where = where

    def error(self, message: str) -> RuleError:
        return RuleError(f"{self.where}: {message}")

    def has(self, key: str) -> bool:
        return key in self._remaining

    def text(self, key: str, default: str | None = None) -> str:
        value = self._remaining.pop(key, default)
        if value is None:
            raise self.error(f"{key} is missing")
        if isinstance(value, bool) or not isinstance(value, str | int | float):
            raise self.error(f"{key} should be a text, not {_short_repr(value)}")
        return str(value)

    def flag(self, key: str, default: bool) -> bool:
        value = self._remaining.pop(key, default)
        if not isinstance(value, bool):
            raise self.error(f"{key} should be true or false, not {_short_repr(value)}")
        return value

    def count(self, key: str) -> int:
        value = self._remaining.pop(key, 0)
        if isinstance(value, bool) or not isinstance(value, int):
            raise self.error(f"{key} should be a whole number, not {_short_repr(value)}")
        return value

    def duration_s(self, key: str, default_s: float) -> float:
        if not self.has(key):
            return default_s
        text = self.text(key)
        if not re.fullmatch(DURATION, text):
            raise self.error(f"{key} should be a length of time such as 30s or 1h30m, not {text!r}")
        return seconds(text)

    def texts(self, key: str) -> tuple[str, ...]:
        value = self._remaining.pop(key, [])
        if isinstance(value, str):
            value = [value]
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            raise self.error(f"{key} should be a list of texts, not {_short_repr(value)}")
        return tuple(value)

    def labels(self, key: str) -> dict[str, str]:
        table = self.table(key)
        found = {name: table.text(name) for name in list(table._remaining)}
        for name, text in found.items():
            if not re.fullmatch(r"[a-zA-Z_][a-zA-Z0-9_]*", str(name)):
                raise table.error(f"{name!r} is no name for a label: letters, digits and underscores")
            try:
                alert_message_renderer.check(text)
            except alert_message_renderer.TemplateError as error:
                raise table.error(f"{name}: {error}") from error
        return found

    def table(self, key: str) -> _Table:
        value = self._remaining.pop(key, None)
        return _Table({} if value is None else value, f"{self.where}, {key}")

    def tables(self, key: str) -> list[_Table]:
        value = self._remaining.pop(key, None)
        if value is not None and not isinstance(value, list):
            raise self.error(f"{key} should be a list, not {_short_repr(value)}")
        return [_Table(item, f"{self.where}, {key} {k}") for k, item in enumerate(value or (), 1)]

    def matchers(self, key: str) -> tuple[Matcher, ...]:
        return tuple(matcher(text, f"{self.where}, {key}") for text in self.texts(key))

    def finish(self) -> None:
        if self._remaining:
            raise self.error(f"{next(iter(self._remaining))!r} is not a known key here")


def _group(table: _Table) -> Group:
    name = table.text("name")
    table.where = f"{table.where} ({name})"
    interval_s = table.duration_s("interval", 0.0) or DEFAULT_INTERVAL_S
    if interval_s < MIN_INTERVAL_S:
        raise table.error(f"interval should be at least {MIN_INTERVAL_S * 1000:g}ms")
    shared = table.labels("labels")
    rules = tuple(_rule(each, shared) for each in table.tables("rules"))
    group = Group(name, rules, interval_s, table.count("limit"), table.duration_s("query_offset", 0.0))
    table.finish()
    return group


def _rule(table: _Table, shared: Mapping[str, str]) -> Rule:
    """Parse an alerting or recording rule. `shared` holds the group's labels, which the rule's own labels override."""
    if table.has("alert") == table.has("record"):
        raise table.error("a rule has either alert or record")
    is_alert = table.has("alert")
    name = table.text("alert" if is_alert else "record")
    table.where = f"{table.where} ({name})"
    if not is_alert and not _NAME.fullmatch(name):
        raise table.error("record should be a metric's name: letters, digits, underscores and colons")
    query = table.text("expr")
    expression = _expression(table, query)
    labels = {**shared, **table.labels("labels")}
    rule: Rule
    if is_alert:
        labels.setdefault("severity", "warning")
        rule = AlertRule(
            name,
            query,
            expression,
            table.duration_s("for", 0.0),
            table.duration_s("keep_firing_for", 0.0),
            tuple(sorted(labels.items())),
            tuple(table.labels("annotations").items()),
        )
    else:
        rule = RecordingRule(name, query, expression, tuple(sorted(labels.items())))
    table.finish()
    return rule


def _expression(table: _Table, query: str) -> Expression:
    try:
        expression = parse(query)
    except QueryError as error:
        raise table.error(f"expr, {error}") from error
    if kind_of(expression) not in (Kind.SCALAR, Kind.VECTOR):
        raise table.error(f"expr gives a {kind_of(expression)}, not an instant vector")
    return expression


def _inhibition(table: _Table) -> Inhibition:
    parsed = Inhibition(table.matchers("source_matchers"), table.matchers("target_matchers"), table.texts("equal"))
    if not parsed.sources or not parsed.targets:
        raise table.error("source_matchers and target_matchers are both needed")
    table.finish()
    return parsed


def _receiver(table: _Table) -> Receiver:
    parsed = Receiver(
        table.text("name"),
        table.text("webhook", ""),
        table.texts("command"),
        table.matchers("matchers"),
        table.flag("send_resolved", True),
        table.duration_s("group_wait", 1.0),
        table.duration_s("group_interval", 10.0),
        table.duration_s("repeat_interval", 3600.0),
    )
    if bool(parsed.webhook) == bool(parsed.command):
        raise table.error("a receiver has either webhook or command")
    if parsed.webhook and not re.match(r"https?://[^/\s]+", parsed.webhook):
        raise table.error("webhook should be an http or https address")
    table.finish()
    return parsed


def _short_repr(value: Any) -> str:
    return f"{value!r}"[:80]
