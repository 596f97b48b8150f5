"""Assembly of one step's, recovery's or checkpoint's spans into a tree for each process.

A trace has a key: "step-N" for a step, and otherwise its trace id. The store keeps the phases of steps without ids, and
a script's spans know only their step. So a span whose parent is not in its own process goes below the smallest span of
that process that contains it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import numpy as np

from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.store import Phase, Span, SpanKind, Store

STEP_KEY: Final = "step-"
KEY_PATTERN: Final = r"^(step-[0-9]{1,15}|[0-9a-f]{32})$"
RECENT_PHASES = 100_000  # in which the offered steps are sought
LATE_S = 5.0  # a worker whose newest trace is younger than this may still send more
REPEATED_S = 2.0  # spans of one step number that are further apart belong to different attempts
SLACK_S = 0.0002  # the agent and the worker convert their clocks separately


class Node(NamedTuple):
    """A span with its depth in the tree of its process. `is_own` is true if the script has recorded the span."""

    span: Span
    depth: int
    is_own: bool


@dataclass(frozen=True, slots=True)
class TracedStep:
    """A step with the longest duration among the workers that have completed it.

    If the spans of all those workers are missing, `lacks_spans` is true and the times are those of the step's recovery.
    """

    step: int
    start_s: float
    duration_s: float
    lacks_spans: bool = False


@dataclass(frozen=True, slots=True)
class Trace:
    """The spans of a step, a recovery or a checkpoint.

    Attributes:
        kind: "step", "recovery", "checkpoint", or the name of the first span of any other trace.
        start_s: The Unix time at which the first span begins.
        end_s: The Unix time at which the last span ends.
        step: The number of the step, if it is known.
        processes: The spans of each process in depth-first order, with those of other steps in the same period.
        may_lack_own: Whether spans of the script may have been deleted to make room for newer ones.
        timing: The job's times for the step, if this is the trace of a step.
        lost: The workers whose loss has caused the recovery, if this is the trace of a recovery.
    """

    kind: str
    start_s: float
    end_s: float
    step: int | None
    processes: dict[str, list[Node]]
    may_lack_own: bool = False
    timing: TracedStep | None = None
    lost: Sequence[str] = ()


def process_of(span: Span) -> str:
    """Return the name of the process that has reported `span`. Agents are distinguished by their hosts."""
    resource = span.resource
    name = resource.get("orch.worker") or resource.get("orch.process") or resource.get("service.name", "unknown")
    return f"agent on {resource['host.name']}" if name == "agent" and "host.name" in resource else name


def recent_steps(store: Store, since_s: float, now_s: float, *, is_large: bool) -> list[TracedStep]:
    """Return the newest steps since `since_s` that all reporting workers have traced, in the order of their numbers.

    A step with a recovery is included even if its spans are missing. `now_s` is infinite if no more telemetry will
    arrive.
    """
    columns, names = store.phase_columns(since_s, np.inf, RECENT_PHASES)
    is_whole = np.isin(columns[4], [code for code, name in names.items() if name == "step"])
    numbers, row = np.unique(columns[2], return_inverse=True)
    workers, column = np.unique(columns[3], return_inverse=True)
    start_s, end_s = np.full((2, len(numbers), len(workers)), np.nan)
    cells = row[is_whole], column[is_whole]
    start_s[cells] = columns[0, is_whole]  # a repeated step replaces its earlier attempt
    end_s[cells] = columns[1, is_whole]
    is_traced = np.zeros(start_s.shape, bool)
    is_traced[row[~is_whole], column[~is_whole]] = True  # a step that only carries logged values has no phases
    is_traced &= np.isfinite(start_s)
    if not is_traced.any():
        return []
    is_offered = is_traced.any(1) & (is_traced | ~_is_reporting(is_traced, end_s, now_s, is_large=is_large)).all(1)
    began_s = np.nanmax(start_s[is_offered], axis=1)
    took_s = np.nanmax((end_s - start_s)[is_offered], axis=1)
    offered = zip(map(int, numbers[is_offered]), began_s, took_s, strict=True)
    steps = {number: TracedStep(number, at_s, duration_s) for number, at_s, duration_s in offered}
    recoveries = _recoveries_by_step(store.all_spans())
    for number, reports in recoveries.items():
        if reports[0].end_s >= max(since_s, columns[0].min()):
            steps[number] = _timing(number, step_spans(store, number), recoveries)
    return [steps[number] for number in sorted(steps)]


def _recoveries_by_step(spans: Iterable[Span]) -> dict[int, list[Span]]:
    """Return, for each step that a failure has interrupted, the survivors' spans of its newest recovery."""
    reports = [span for span in spans if span.name == "recovery" and span.kind is SpanKind.RECOVERY]
    found: defaultdict[int, list[Span]] = defaultdict(list)
    for span in sorted(reports, key=lambda span: -span.end_s):
        step = span.attributes.get("orch.step")
        if isinstance(step, int) and (not found[step] or found[step][0].trace == span.trace):
            found[step].append(span)
    return dict(found)


def _timing(step: int, spans: Sequence[Span], recoveries: Mapping[int, Sequence[Span]]) -> TracedStep:
    """Return the job's times for `step`, given each worker's span for it.

    The span of a lost worker ends when its process does, which can be long before or after the job completes the step.
    So only the survivors count in a step with a recovery.
    """
    began_s = min((span.start_s for span in spans), default=-np.inf)
    reports = [span for span in recoveries.get(step, ()) if span.end_s > began_s]  # not those of an earlier attempt
    survivors = {process_of(span) for span in reports}
    completed = [span for span in spans if not reports or process_of(span) in survivors]
    timed = completed or reports
    duration_s = max(span.duration_s for span in timed)
    return TracedStep(step, min(span.start_s for span in timed), duration_s, lacks_spans=not completed)


def _is_reporting(is_traced: Any, end_s: Floats, now_s: float, *, is_large: bool) -> Any:
    """Return for each step and worker whether a trace is expected. All arrays have the shape (steps, workers)."""
    has_begun = np.logical_or.accumulate(is_traced)
    continues = np.logical_or.accumulate(is_traced[::-1])[::-1]
    is_active = has_begun & continues
    # In a large job, a worker outside the sample is traced only now and then, while it is slow.
    is_regular = 2 * is_traced.sum(0) >= (is_active & is_traced.any(1, keepdims=True)).sum(0)
    is_regular |= not is_large
    is_awaited = np.fmax.reduce(end_s, axis=0) > now_s - LATE_S
    return has_begun & (continues | is_awaited) & is_regular


def step_spans(store: Store, step: int) -> list[Span]:
    """Return each worker's span for the newest attempt at `step`, without its phases."""
    found = store.step_phases(step)
    newest_s = max((phase.start_s for phase in found), default=0.0)
    return list({p.worker: _as_span(p) for p in found if p.end_s >= newest_s - REPEATED_S}.values())


def assemble(core: Sequence[Span], phases: Iterable[Phase], others: Sequence[Span]) -> Trace:
    """Build the trace of the spans `core`, and add the `phases` and the script's spans in `others` of that period.

    The recoveries in `others` determine which workers have completed a step.
    """
    start_s = min(span.start_s for span in core)
    end_s = max(span.end_s for span in core)
    names = {span.name for span in core}
    kind = next((name for name in ("recovery", "checkpoint", "step") if name in names), core[0].name)
    step = next((span.attributes.get("orch.step") for span in core if span.name == kind), None)
    around = [_as_span(phase) for phase in phases if phase.end_s > start_s and phase.start_s < end_s]
    # A step without phases was not sampled, and would look as if the worker had done nothing in it.
    sampled = {(process_of(span), span.attributes["orch.step"]) for span in around if span.name != "step"}
    around = [span for span in around if (process_of(span), span.attributes["orch.step"]) in sampled]
    steps: defaultdict[str, list[Span]] = defaultdict(list)
    for span in around:
        if span.name == "step":
            steps[process_of(span)].append(span)
    own = [
        span
        for span in others
        if span.kind is SpanKind.OTHER
        and span.end_s > start_s
        and span.start_s < end_s
        and any(_contains(whole, span) for whole in steps[process_of(span)])
    ]
    by_process: defaultdict[str, dict[str, Span]] = defaultdict(dict)
    for span in (*around, *own, *(span for span in core if span.trace)):
        by_process[process_of(span)][span.id] = span
    processes = {name: list(_nested(spans)) for name, spans in by_process.items()}
    trace = Trace(kind, start_s, end_s, step if isinstance(step, int) else None, processes)
    if kind == "step" and trace.step is not None:
        return replace(trace, timing=_timing(trace.step, core, _recoveries_by_step(others)))
    return trace


def chrome_format(trace: Trace) -> dict[str, Any]:
    """Return `trace` in the Trace Event Format of Chrome, which Perfetto opens."""
    events: list[dict[str, Any]] = []
    origin_s = min((node.span.start_s for nodes in trace.processes.values() for node in nodes), default=trace.start_s)
    for pid, (process, nodes) in enumerate(trace.processes.items(), 1):
        events.append({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": process}})
        # Perfetto drops spans that overlap partly on one thread, so each level of the tree gets threads of its own.
        ends_us: list[tuple[int, int]] = []  # of each thread: the depth, and the end of its last span
        for span, depth, _ in sorted(nodes, key=lambda node: (node.depth, node.span.start_s)):
            start_us = round((span.start_s - origin_s) * 1e6)
            end_us = round((span.end_s - origin_s) * 1e6)
            free = (i for i, (level, until_us) in enumerate(ends_us) if level == depth and until_us <= start_us)
            thread = next(free, len(ends_us))
            ends_us[thread : thread + 1] = [(depth, end_us)]
            arguments = {**span.attributes, **({"error": span.error} if span.error else {})}
            times = {"ts": start_us, "dur": end_us - start_us}
            events.append(
                {"ph": "X", "name": span.name, "pid": pid, "tid": 1000 * pid + thread, "args": arguments} | times
            )
    return {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"start_s": origin_s}}


def _as_span(phase: Phase) -> Span:
    identity = f"{phase.worker}-{phase.name}-{phase.start_s * 1e6:.0f}"
    resource = {"orch.worker": phase.worker}
    return Span("", identity, "", phase.name, phase.start_s, phase.end_s, {"orch.step": phase.step}, resource)


def _contains(outer: Span, inner: Span) -> bool:
    return outer.start_s - SLACK_S <= inner.start_s and inner.end_s <= outer.end_s + SLACK_S


def _nested(spans: dict[str, Span]) -> Iterator[Node]:
    """Yield the spans of one process, given by id, in depth-first order."""
    steps = {s.attributes["orch.step"]: s for s in spans.values() if not s.trace and s.name == "step"}
    timed = sorted((span for span in spans.values() if not span.trace), key=lambda span: span.duration_s)

    def parent_of(span: Span) -> Span | None:
        if not span.trace:
            return None if span.name == "step" else steps.get(span.attributes["orch.step"])
        if span.parent in spans or span.kind is not SpanKind.OTHER:
            return spans.get(span.parent)
        return next((one for one in timed if _contains(one, span)), None)

    children: defaultdict[str | None, list[Span]] = defaultdict(list)
    for span in sorted(spans.values(), key=lambda span: (span.start_s, -span.end_s), reverse=True):
        parent = parent_of(span)
        children[parent.id if parent else None].append(span)
    # Spans with a trace id come before the steps around them. A stack, because a script may nest without limit.
    stack = [(span, 0) for span in sorted(children[None], key=lambda span: bool(span.trace))]
    while stack:
        span, depth = stack.pop()
        yield Node(span, depth, bool(span.trace) and span.kind is SpanKind.OTHER)
        stack += [(child, depth + 1) for child in children[span.id]]
