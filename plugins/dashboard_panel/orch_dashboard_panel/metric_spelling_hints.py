"""Hints for misspelled metric and label names in PromQL queries.

Without a hint, a typo would silently give an empty export or an alert that never fires. A known metric without data is
not reported as a typo. For example, recovery durations exist only after the first failure.
"""

import difflib
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass
from typing import Final

from orch_dashboard_panel import metric_summaries
from orch_dashboard_panel.metric_names import Kind, Metric, plain
from orch_dashboard_panel.promql.syntax import Expression, Matcher
from orch_dashboard_panel.rules import RecordingRule, Rule
from orch_dashboard_panel.store import Store

NAME = "__name__"
SHOWN = 10  # names or values in a sentence
_SENT: Final = {  # by kind and unit; docs/reference/telemetry.md says what they mean
    (Kind.COUNTER, ""): ["orch.train.samples", "orch.deal.changes", "orch.checkpoint.failures",
        "orch.telemetry.dropped"],
    (Kind.COUNTER, "By"): ["orch.sync.bytes", "system.network.io", "system.disk.io"],
    (Kind.COUNTER, "s"): ["orch.step.phase.time", "process.cpu.time"],
    (Kind.GAUGE, ""): ["orch.step.number", "orch.view.number", "orch.view.members", "orch.view.wanted",
        "orch.raft.term", "orch.raft.commit.index", "orch.partitions", "orch.restarts.recent",
        "orch.devices.out_of_service", "process.thread.count"],
    (Kind.GAUGE, "1"): ["orch.train.loss", "orch.train.logged", "orch.train.evaluated", "orch.raft.quorum",
        "process.cpu.utilization", "system.cpu.utilization", "system.memory.utilization", "hw.gpu.utilization"],
    (Kind.GAUGE, "By"): ["orch.checkpoint.size", "process.memory.usage", "system.memory.usage", "hw.gpu.memory.usage",
        "hw.gpu.memory.limit"],
    (Kind.GAUGE, "s"): ["orch.pass.duration", "orch.worker.heartbeat.age", "orch.checkpoint.age",
        "orch.checkpoint.interval", "process.uptime"],
    (Kind.HISTOGRAM, "s"): ["orch.step.duration", "orch.sync.duration", "orch.recovery.duration",
        "orch.raft.commit.duration", "orch.checkpoint.copy.duration", "orch.checkpoint.write.duration"],
}  # fmt: skip
SENT: Final = {name: Metric(name, *form) for form, names in _SENT.items() for name in names}
_OTHERS: Final = (  # the dashboard computes all but the first, which a device's own exporter may send
    Metric("hw.errors", Kind.COUNTER),
    Metric("orch.clock.offset", unit="s"),
    *map(Metric, ("orch.job.failed", "orch.coordinators.move", "orch.coordinators.redundancy")),
    *(Metric(f"orch.dashboard.{name}") for name in ("dropped", "points", "series", "standin", "viewers")),
    *(Metric(metric_summaries.PREFIX + name) for name in metric_summaries.RULES),
)


def unknown_metrics(rules: Sequence[Rule]) -> Iterator[str]:
    """Yield a warning for each metric in `rules` that neither orch nor one of the recording rules produces."""
    recorded = [Metric(rule.name) for rule in rules if isinstance(rule, RecordingRule)]
    known = {
        name + part
        for metric in (*SENT.values(), *_OTHERS, *recorded)
        for name in (metric.name, metric.prometheus)
        for part in (("_bucket", "_sum", "_count") if metric.kind is Kind.HISTOGRAM else ("",))
    }
    for rule in rules:
        for name in sorted(_metric_names(rule.expression) - known):
            hint = _nearest(name, known) or f'a value from run.log is orch_train_logged_ratio{{orch_name="{name}"}}'
            yield f"warning: {rule.name} uses {name!r}, which orch does not send: {hint}"


def _metric_names(expression: Expression) -> set[str]:
    found, nodes = set[str](), list[object]([expression])
    while nodes:
        match nodes.pop():
            case Matcher("__name__", "=", name):
                found.add(name)
            case tuple() as children:
                nodes += children
            case node if is_dataclass(node):
                nodes += [getattr(node, field.name) for field in fields(node)]
    return found


def mistake(store: Store, matchers: Sequence[Matcher]) -> str:
    """Return a sentence that explains why the PromQL name and label conditions `matchers` select no series in `store`.

    Return "" if the metric name is valid but the job has not sent that metric yet.
    """
    with store.lock:
        series = list(store.series.values())
    for matcher in (one for one in matchers if one.label == NAME and one.operator == "="):
        series = [one for one in series if matcher.value in (one.name, one.prometheus)]
        if not series:
            return "" if _is_not_yet_sent(store, matcher.value) else _no_metric(store, matcher.value)
    for matcher in (one for one in matchers if one.label != NAME and one.operator == "=" and one.value):
        values = {value for one in series for label, value in one.labels if label == matcher.label}
        if not values:
            known = {label for one in series for label, _ in one.labels}
            return f"these series have no label {matcher.label!r}: {_hint(matcher.label, known)}"
        if matcher.value not in values:
            return f"no series has {matcher.label}={matcher.value!r}: {_hint(matcher.value, values)}"
    return "no series fits all of this selector"


def _is_not_yet_sent(store: Store, name: str) -> bool:
    missing = SENT.keys() - {metric.name for metric in store.metrics()}
    return any(name == sent or name.startswith(f"{plain(sent)}_") for sent in missing)


def _no_metric(store: Store, name: str) -> str:
    known = {known for one in store.metrics() for known in (one.name, one.prometheus)} | SENT.keys()
    return f"there is no metric {name!r}: {_hint(name, known)}"


def _hint(wrong: str, known: Collection[str]) -> str:
    return _nearest(wrong, known) or (f"there are {_abbreviated_list(known)}" if known else "there are none yet")


def _nearest(wrong: str, known: Collection[str]) -> str:
    longer = sorted((one for one in known if wrong in one), key=lambda one: ("." in one, len(one), one))
    near = longer or difflib.get_close_matches(wrong, known, 1)
    return f"did you mean {near[0]!r}?" if near else ""


def _abbreviated_list(known: Iterable[str]) -> str:
    names = sorted(known)
    return ", ".join(names[:SHOWN]) + (" and others" if len(names) > SHOWN else "")
