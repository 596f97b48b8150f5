"""Spelling hints for a selector that matches no series, because an empty export would look like a valid result.

A metric that orch can send but has not sent yet is not a mistake: there is no recovery before the first failure.
"""

import difflib
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from orch_dashboard_panel.metric_names import plain
from orch_dashboard_panel.promql.syntax import Matcher
from orch_dashboard_panel.store import Store

NAME = "__name__"
SHOWN = 10  # names or values in a sentence
SENT: Final = frozenset(  # docs/reference/telemetry.md says what they mean
    {
        "orch.step.duration", "orch.step.number", "orch.step.phase.time", "orch.train.loss", "orch.train.logged",
        "orch.train.evaluated", "orch.train.samples", "orch.pass.duration", "orch.sync.duration", "orch.sync.bytes",
        "orch.deal.changes", "orch.view.number", "orch.view.members", "orch.view.wanted", "orch.recovery.duration",
        "orch.raft.term", "orch.raft.commit.duration", "orch.raft.commit.index", "orch.raft.quorum",
        "orch.devices.out_of_service", "orch.restarts.recent",
        "orch.partitions", "orch.worker.heartbeat.age", "orch.checkpoint.age", "orch.checkpoint.interval",
        "orch.checkpoint.size", "orch.checkpoint.copy.duration", "orch.checkpoint.write.duration",
        "orch.checkpoint.failures", "orch.telemetry.dropped", "process.cpu.utilization", "process.cpu.time",
        "process.uptime", "process.memory.usage", "process.thread.count", "system.cpu.utilization",
        "system.memory.usage", "system.memory.utilization", "system.network.io", "system.disk.io",
        "hw.gpu.utilization", "hw.gpu.memory.usage", "hw.gpu.memory.limit",
    }
)  # fmt: skip


def mistake(store: Store, matchers: Sequence[Matcher]) -> str:
    """Return a sentence that explains why `matchers` select nothing, or "" if the metric has just not been sent yet."""
    with store.lock:
        series = list(store.series.values())
    for matcher in (one for one in matchers if one.label == NAME and one.operator == "="):
        series = [one for one in series if matcher.value in (one.name, one.prometheus)]
        if not series:
            return "" if _may_come(store, matcher.value) else _no_metric(store, matcher.value)
    for matcher in (one for one in matchers if one.label != NAME and one.operator == "=" and one.value):
        values = {value for one in series for label, value in one.labels if label == matcher.label}
        if not values:
            known = {label for one in series for label, _ in one.labels}
            return f"these series have no label {matcher.label!r}: {_hint(matcher.label, known)}"
        if matcher.value not in values:
            return f"no series has {matcher.label}={matcher.value!r}: {_hint(matcher.value, values)}"
    return "no series fits all of this selector"


def _may_come(store: Store, name: str) -> bool:
    missing = SENT - {metric.name for metric in store.metrics()}
    return any(name == sent or name.startswith(f"{plain(sent)}_") for sent in missing)


def _no_metric(store: Store, name: str) -> str:
    known = {known for one in store.metrics() for known in (one.name, one.prometheus)} | SENT
    return f"there is no metric {name!r}: {_hint(name, known)}"


def _hint(wrong: str, known: Collection[str]) -> str:
    longer = sorted((one for one in known if one.startswith(wrong)), key=len)
    near = longer or difflib.get_close_matches(wrong, known, 1)
    if near:
        return f"did you mean {near[0]!r}?"
    return f"there are {_some(known)}" if known else "there are none yet"


def _some(known: Iterable[str]) -> str:
    names = sorted(known)
    return ", ".join(names[:SHOWN]) + (" and others" if len(names) > SHOWN else "")
