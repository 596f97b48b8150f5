"""The waterfall of one trace: a lane for each process, and below an opened lane a row for each span."""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

from orch_dashboard_panel.pages.content import history
from orch_dashboard_panel.pages.content.colors import GREY, LIME, PHASES, RECOVERY, RED, YELLOW, of_process
from orch_dashboard_panel.pages.content.job_view import JobView
from orch_dashboard_panel.pages.content.markup import Html, bold, el, join, legend, link, swatch, tag
from orch_dashboard_panel.pages.content.units import count, format_duration, listed, natural, process_in, when
from orch_dashboard_panel.store import Span
from orch_dashboard_panel.traces import KEY_PATTERN, Node, Trace

OPEN_LANES = 4  # with more workers, only the first, the chosen and the awaited process show their rows
ROWS_LIMIT = 120  # of one process; the longest spans are kept
BARS_LIMIT = 200  # in one lane
UNTRACED_LANES = 4  # more workers without a trace share one lane
DEPTH_LIMIT = 8  # of the indentation
TICKS = 4
SHORTEST_MS = 0.01  # of a zoom
NOTABLE = 0.1  # the share of a step from which waiting is reported
OWN_COLOR: Final = "#d27be8"
COLORS: Final = PHASES | RECOVERY | {"death": RED, "view": YELLOW, "copy": YELLOW, "write": LIME}


@dataclass(frozen=True, slots=True)
class Address:
    """The state of the Traces page, which is its address: #traces/KEY/CHOSEN/FROM/TO.

    Attributes:
        key: The trace.
        chosen: The id of the span whose details are shown, or the name of the process whose lane is opened.
        zoom_ms: The period that is shown, from the trace's start.
    """

    key: str
    chosen: str = ""
    zoom_ms: tuple[float, float] | None = None

    @classmethod
    def parse(cls, choice: str) -> Address:
        key, chosen, first, last, *_ = *choice.split("/"), "", "", ""
        if not re.match(KEY_PATTERN, key):
            return cls("")
        try:
            from_ms, to_ms = float(first), float(last)
        except ValueError:
            return cls(key, chosen)
        is_valid = math.isfinite(to_ms - from_ms) and to_ms - from_ms >= SHORTEST_MS
        return cls(key, chosen, (from_ms, to_ms) if is_valid else None)

    @property
    def route(self) -> str:
        return "/".join(["traces", self.key, self.chosen, *(f"{ms:.3f}" for ms in self.zoom_ms or ())])


def draw(job: JobView, trace: Trace, address: Address) -> Html:
    """Return the waterfall of `trace`, with the details and the zoom that `address` selects."""
    chart = _Chart(trace, address)
    awaited, finding = delay(trace)
    title = trace.kind.capitalize()
    if trace.step is not None:
        title += f" {count(trace.step)}" if trace.kind == "step" else f" at step {count(trace.step)}"
    top = el(
        "div.summary",
        el("h3", title),
        el("span.dim.number", when(trace.start_s, job.now)),
        el("span.finding", finding),
        address.zoom_ms and link("a.button", replace(address, zoom_ms=None).route, "Reset zoom"),
        el("a.button", "Download for Perfetto", href=f"api/v1/traces/{address.key}/chrome", download=""),
    )
    names = sorted(trace.processes, key=lambda name: (not name.startswith("w"), natural(name)))
    opened = names if sum(name.startswith("w") for name in names) <= OPEN_LANES else [names[0], awaited]
    lanes = [chart.process(name, is_open=name in opened, is_awaited=name == awaited) for name in names]
    members = next((view.members for view in history.views(job)[::-1] if view.at_s <= trace.end_s), [])
    absent = [name for name in members if name not in trace.processes]
    for name in absent if len(absent) <= UNTRACED_LANES else [f"{len(absent)} more workers"]:
        lanes.append(el("div.lane", el("span.name.dim", name), el("span.track.untraced", el("em", "not traced"))))
    shown = dict(_legend_entry(trace, node) for nodes in trace.processes.values() for node in nodes)
    key = el("div.keys", legend([*shown.items()]), el("span.legend", el("span", el("i.untraced"), "not traced")))
    lost = trace.may_lack_own and el("p.dim", "The script's own spans of this time may no longer be stored.")
    period = {"data_zoom": replace(address, zoom_ms=None).route, "data_from": chart.from_ms, "data_to": chart.to_ms}
    return join(top, el("div.waterfall", chart.axis(), *lanes, **period), key, lost)


def delay(trace: Trace) -> tuple[str, str]:
    """Return the process that the others have waited for, or "", and a sentence about what took the time."""
    if trace.kind == "step":
        return _step_delay(trace)
    parts = ("copy", "write") if trace.kind == "checkpoint" else RECOVERY
    spans = [(name, one.span) for name, nodes in trace.processes.items() for one in nodes if not one.is_own]
    if not (found := [(name, span) for name, span in spans if span.name in parts]):
        return "", ""
    name, span = max(found, key=lambda pair: pair[1].duration_s)
    took = format_duration(span.duration_s)
    if trace.kind == "checkpoint":
        return name, f"The longest part was {span.name} on {name}, with {took}."
    # The survivors report the parts of a recovery, so the process of the longest part is not its cause.
    longest = f"The longest part of the recovery was {span.name}, with {took}."
    if not trace.lost:
        return "", longest
    return trace.lost[0], f"The others waited because {listed(trace.lost)} failed. {longest}"


def _step_delay(trace: Trace) -> tuple[str, str]:
    """Find the worker that has waited least. Unlike the order of arrival, that does not depend on the hosts' clocks."""
    phases = {
        name: [node.span for node in nodes if not node.is_own and node.span.attributes.get("orch.step") == trace.step]
        for name, nodes in trace.processes.items()
        if not name.startswith("s")  # parameter servers always wait
    }
    waits_s = {name: sum(s.duration_s for s in spans if s.name == "wait") for name, spans in phases.items() if spans}
    took_s = trace.timing.duration_s if trace.timing else trace.end_s - trace.start_s
    took = f"It took {format_duration(took_s)}."
    if trace.timing and trace.timing.lacks_spans:
        return "", f"{took} A failure interrupted it, and the spans of the workers that completed it are missing."
    if len(waits_s) < 2:
        return "", took
    awaited = min(waits_s, key=waits_s.__getitem__)
    most_s = max(waits_s.values())
    if most_s < NOTABLE * took_s:
        return "", f"{took} No worker waited long."
    if waits_s[awaited] > most_s / 2:
        return "", f"{took} All traced workers waited, for at least {format_duration(waits_s[awaited])}."
    waited = f"{took} The others waited up to {format_duration(most_s)} for {awaited}"
    passes = {name: _passes(phases[name]) for name in waits_s}
    fewest = min(filter(None, passes.values()), default=0)
    if passes[awaited] > fewest:
        return awaited, f"{waited}, which computed more shards: {passes[awaited]} forward passes instead of {fewest}."
    return awaited, f"{waited}."


def _passes(phases: Sequence[Span]) -> int:
    """Count the forward passes among a worker's phases, given in order. Waiting can split a pass into several spans."""
    names = (span.name for span in phases if span.name in ("forward", "backward"))
    return sum(name == "forward" for name, _ in groupby(names))


class _Chart:
    """The rows of a waterfall, on the time axis of the viewer's zoom."""

    def __init__(self, trace: Trace, address: Address) -> None:
        self._trace = trace
        self._address = address
        self.from_ms, self.to_ms = address.zoom_ms or (0.0, max(SHORTEST_MS, self._ms(trace.end_s)))

    def axis(self) -> Html:
        apart_ms = (self.to_ms - self.from_ms) / TICKS
        digits = max(0, 1 - math.floor(math.log10(apart_ms)))
        ticks = (el("span", f"{self.from_ms + tick * apart_ms:z,.{digits}f} ms") for tick in range(TICKS))
        return el("div.axis", el("span"), el("span.track.number", *ticks))

    def process(self, name: str, *, is_open: bool, is_awaited: bool) -> Html:
        """Return the lane of a process, followed by the rows of its spans if the lane is open."""
        nodes = [node for node in self._trace.processes[name] if self._is_visible(node.span)]
        chosen = self._address.chosen
        is_chosen = chosen == name or any(node.span.id == chosen for node in nodes)
        label = join(swatch(of_process(name) if process_in(name) == name else GREY), bold(name))
        bars = sorted(_longest(nodes, BARS_LIMIT), key=lambda node: (bool(node.span.trace), node.depth))
        lane = link(
            "a.lane",
            replace(self._address, chosen="" if is_chosen else name).route,
            el("span.name", label, is_awaited and tag("awaited", "warn")),
            el("span.track.untraced", *map(self._bar, bars)),
        )
        if not (is_chosen or is_open):
            return lane
        # The lane is enough for the steps around the subject of the trace, unless the viewer opens it.
        nodes = nodes if is_chosen else list(self._subject(nodes))
        rows = _longest(nodes, ROWS_LIMIT)
        omitted = len(nodes) - len(rows)
        rest = omitted > 0 and el("p.dim", f"{count(omitted)} shorter spans are not shown. Zoom in to see them.")
        return join(lane, *map(self._row, rows), rest)

    def _subject(self, nodes: Sequence[Node]) -> Iterator[Node]:
        """Yield the nodes that do not belong to another step than the trace's."""
        is_kept = True
        for node in nodes:
            if node.depth == 0:
                is_kept = bool(node.span.trace) or node.span.attributes["orch.step"] == self._trace.step
            if is_kept:
                yield node

    def _row(self, node: Node) -> Html:
        span = node.span
        is_chosen = span.id == self._address.chosen
        name = (
            f"step {count(int(span.attributes['orch.step']))}" if not span.trace and span.name == "step" else span.name
        )
        label = el(
            "span.name",
            el("span.failed" if span.error else "span", name, title=name),
            el("span.dim.number", format_duration(span.duration_s)),
            style=f"--depth:{min(node.depth, DEPTH_LIMIT) + 1}",
        )
        route = replace(self._address, chosen="" if is_chosen else span.id).route
        row = link("a.span.here" if is_chosen else "a.span", route, label, el("span.track", self._bar(node)))
        return join(row, is_chosen and self._details(span))

    def _details(self, span: Span) -> Html:
        facts = [("name", span.name), ("begins at", f"{self._ms(span.start_s):z,.3f} ms")]
        facts += [("duration", format_duration(span.duration_s)), ("error", span.error)]
        facts += [("host", span.resource.get("host.name", "")), *((k, str(v)) for k, v in span.attributes.items())]
        margin_ms = max(SHORTEST_MS, 50 * span.duration_s)
        zoomed = replace(self._address, zoom_ms=(self._ms(span.start_s) - margin_ms, self._ms(span.end_s) + margin_ms))
        listing = el("dl", *(join(el("dt", key), el("dd", value)) for key, value in facts if value))
        return el("div.details", listing, link("a.button", zoomed.route, "Zoom to this span"))

    def _bar(self, node: Node) -> Html:
        span = node.span
        left, right = (
            100 * min(1.0, max(0.0, (self._ms(at_s) - self.from_ms) / (self.to_ms - self.from_ms)))
            for at_s in (span.start_s, span.end_s)
        )
        style = f"--c:{_legend_entry(self._trace, node)[1]};left:{left:.2f}%;width:{right - left:.2f}%"
        return el("i", style=style, title=f"{span.name}: {format_duration(span.duration_s)}")

    def _is_visible(self, span: Span) -> bool:
        return self._ms(span.end_s) >= self.from_ms and self._ms(span.start_s) <= self.to_ms

    def _ms(self, at_s: float) -> float:
        return 1000 * (at_s - self._trace.start_s)


def _longest(nodes: Sequence[Node], limit: int) -> list[Node]:
    kept = {node.span.id for node in sorted(nodes, key=lambda node: -node.span.duration_s)[:limit]}
    return [node for node in nodes if node.span.id in kept]


def _legend_entry(trace: Trace, node: Node) -> tuple[str, str]:
    """Return the name and the color under which the legend lists a span."""
    name = node.span.name
    if node.is_own:
        return "the script's own", OWN_COLOR
    # The phases of a step have the same colors as the parts of a recovery, so only one of the two is colored.
    if not node.span.trace and (name == "step" or trace.kind != "step"):
        return "step", GREY
    return name, COLORS.get(name, GREY)
