"""The chart of one metric, with a line for each selected job and marks for failures, resumes and bad steps."""

import html
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import panel as pn
from bokeh.events import RangesUpdate, Reset
from bokeh.models import ColumnDataSource, CustomJSTickFormatter, HoverTool
from bokeh.plotting import figure

from orch_dashboard_panel.runs import style
from orch_dashboard_panel.runs.series import CLOCK, ELAPSED, STEP, Floats, Selected, drawable, outline, smoothed
from orch_jobs.curve_table import EVALUATED

POINTS_PER_LINE, POINTS_PER_CHART = 4000, 100_000  # zooming in fetches more
FEW_POINTS = 60  # a line with no more than these also gets dots
HEIGHT = 270
MARKERS: Final = {"failure": "x", "resume": "triangle", "spike": "diamond", "non-finite": "square", "skipped": "circle"}
X_TOOLTIPS: Final = {STEP: "$snap_x{0,0}", ELAPSED: "$snap_x{0,0.0} s", CLOCK: "$snap_x{%F %T}"}
DURATION: Final = """const span = Math.max(...ticks.map(Math.abs))
const [size, unit] = span > 10800 ? [3600, "h"] : span > 300 ? [60, "min"] : [1, "s"]
return `${+(tick / size).toPrecision(4)} ${unit}`"""
COLUMNS: Final = {
    "logged": ("xs", "ys", "job", "color"),
    "smoothed": ("xs", "ys", "job", "color"),
    "dots": ("x", "y", "color"),
    "marks": ("x", "y", "job", "color", "marker", "text"),
}


class Chart:
    """A card with the chart of `metric` over the x axis `axis`. :meth:`show` fills it."""

    def __init__(self, metric: str, axis: str, *, is_log: bool) -> None:
        self._metric, self._axis, self._is_log = metric, axis, is_log
        self._selected: Sequence[Selected] = ()
        self._smoothing = 0.0
        self._zoom: tuple[float, float] | None = None
        self._sources = {
            name: ColumnDataSource({column: [] for column in columns}, name=f"{name}:{metric}", syncable=False)
            for name, columns in COLUMNS.items()
        }
        title = style.text(f"<h2>{html.escape(metric)}</h2>")
        self.card = pn.Column(title, pn.pane.Bokeh(self._figure(), sizing_mode="stretch_width"), **style.card())

    def show(self, selected: Sequence[Selected], smoothing: float) -> None:
        """Draw the curves of `selected`, and keep the viewer's zoom. Evaluations are never smoothed."""
        self._selected = [one for one in selected if self._metric in one.curves]
        self._smoothing = 0.0 if self._metric.startswith(EVALUATED) else smoothing
        rows: dict[str, list[tuple[Any, ...]]] = {name: [] for name in COLUMNS}
        for one in self._selected:
            curve = one.curves[self._metric]
            x = one.x(self._axis, curve.step, curve.time)
            logged = drawable(curve.value, is_log=self._is_log)
            smooth = drawable(smoothed(curve.value, self._smoothing), is_log=self._is_log)
            if self._smoothing:
                rows["logged"].append((*self._drawn(x, logged), one.job.name, one.color))
            rows["smoothed"].append((*self._drawn(x, smooth), one.job.name, one.color))
            if len(x) <= FEW_POINTS:
                rows["dots"] += [(*point, one.color) for point in zip(x, smooth, strict=True)]
            marks = one.job.marks
            places = one.x(self._axis, [mark.step for mark in marks], [mark.time for mark in marks])
            known = np.isfinite(smooth)
            heights = np.interp(places, x[known], smooth[known]) if known.any() else np.full(len(marks), np.nan)
            for mark, *point in zip(marks, places, heights, strict=True):
                rows["marks"].append((*point, one.job.name, one.color, MARKERS[mark.kind], mark.text))
        for name, source in self._sources.items():
            source.data = {column: [row[i] for row in rows[name]] for i, column in enumerate(COLUMNS[name])}

    def _drawn(self, x: Floats, y: Floats) -> tuple[Floats, Floats]:
        """Return the outline of a whole curve, with more detail where the viewer has zoomed in."""
        limit = min(POINTS_PER_LINE, POINTS_PER_CHART // len(self._selected))
        rows = outline(y, np.arange(len(x)), limit)
        if self._zoom is not None:
            rows = np.union1d(rows, outline(y, np.flatnonzero((self._zoom[0] <= x) & (x <= self._zoom[1])), limit))
        return x[rows], y[rows]

    def _on_zoom(self, event: Any) -> None:
        self._zoom = (event.x0, event.x1) if event.event_name == RangesUpdate.event_name else None
        self.show(self._selected, self._smoothing)

    def _figure(self) -> figure:
        plot = figure(
            height=HEIGHT,
            sizing_mode="stretch_width",
            x_axis_type="datetime" if self._axis == CLOCK else "linear",
            y_axis_type="log" if self._is_log else "linear",
            tools="box_zoom,pan,reset",
            active_drag="box_zoom",
            name=f"chart:{self._metric}",
        )
        style.dress(plot)
        if self._axis == ELAPSED:
            plot.xaxis.formatter = CustomJSTickFormatter(code=DURATION)
        sources = self._sources
        plot.vspan(x="x", source=sources["marks"], line_color="color", line_alpha=0.55, line_dash="dashed")
        plot.multi_line("xs", "ys", source=sources["logged"], line_color="color", line_alpha=0.22)
        lines = plot.multi_line("xs", "ys", source=sources["smoothed"], line_color="color", line_width=1.8)
        plot.scatter("x", "y", source=sources["dots"], color="color", size=4)
        marks = plot.scatter("x", "y", source=sources["marks"], marker="marker", color="color", size=11, line_width=2.5)
        tooltips = [("job", "@job"), ("at", X_TOOLTIPS[self._axis]), ("value", "$snap_y")]
        formatters: Any = {"$snap_x": "datetime"} if self._axis == CLOCK else {}
        plot.add_tools(
            HoverTool(
                renderers=[lines], tooltips=tooltips, formatters=formatters, line_policy="nearest", visible=False
            ),
            HoverTool(renderers=[marks], tooltips=[("job", "@job"), ("event", "@text")], visible=False),
        )
        plot.on_event(RangesUpdate, self._on_zoom)
        plot.on_event(Reset, self._on_zoom)
        return plot
