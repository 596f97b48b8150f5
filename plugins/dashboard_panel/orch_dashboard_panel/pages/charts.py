"""Definitions of all charts, as empty Bokeh figures whose data sources the scripts in `static/` fill by name.

There are two kinds: lines over time, and horizontal bars in named rows (timelines and heat maps). `dress` in
`static/draw.js` sets the text colors for the theme. The scripts also set the axis ranges, because markers would distort
Bokeh's automatic ranges.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from bokeh.core.property.vectorization import value
from bokeh.models import (
    BasicTicker,
    ColumnDataSource,
    CustomJSTickFormatter,
    DatetimeTicker,
    DatetimeTickFormatter,
    FactorRange,
    HoverTool,
    Range1d,
)
from bokeh.plotting import figure

TEXT, GRID, ON_BARS = "#8494a7", "rgba(128,148,170,0.16)", "#0b0f14"
FONT: Final = "Inter, Roboto, sans-serif"
CLOCK: Final = DatetimeTickFormatter(
    milliseconds="%H:%M:%S.%3N", seconds="%H:%M:%S", minsec="%H:%M:%S", minutes="%H:%M:%S", hourmin="%H:%M",
    hours="%H:%M", days="%F",
)  # fmt: skip
NUMBERS: Final = """
const size = Math.abs(tick)
const [unit, sign] = size >= 1e9 ? [1e9, " G"] : size >= 1e6 ? [1e6, " M"] : size >= 1e4 ? [1e3, " k"] : [1, ""]
return Number((tick / unit).toPrecision(4)) + sign
"""


@dataclass(frozen=True, slots=True)
class Chart:
    """The layout options of one chart. With `rows`, it has horizontal bars in named rows instead of lines."""

    height: int = 190
    rows: bool = False
    is_time: bool = True
    is_filled: bool = False


CHARTS: Final[Mapping[str, Chart]] = {
    "loss": Chart(210),
    "evaluated": Chart(210),
    "throughput": Chart(210, is_filled=True),
    "phase_times": Chart(),
    "gantt": Chart(rows=True),
    "heatmap": Chart(rows=True, is_time=False),
    "lanes": Chart(rows=True),
    "members": Chart(260, rows=True),
    "worker_shares": Chart(rows=True, is_time=False),
    "worker_times": Chart(),
    "terms": Chart(),
    "heartbeats": Chart(),
    "replay": Chart(230, rows=True),
    "memory": Chart(),
    "cpu": Chart(),
    "host_cpu": Chart(),
    "host_memory": Chart(),
    "network": Chart(),
    "disk": Chart(),
    "gpu": Chart(),
    "gpu_memory": Chart(),
    "explore": Chart(330),
}


def draw(name: str, chart: Chart) -> figure:
    rows = FactorRange(factors=[], range_padding=0.05, name=f"{name}:rows") if chart.rows else None
    plot = figure(
        name=f"{name}:figure",
        height=chart.height,
        sizing_mode="stretch_width",
        x_range=Range1d(start=0, end=1, name=f"{name}:x"),
        y_range=rows or Range1d(start=0, end=1, name=f"{name}:y"),
        x_axis_type="datetime" if chart.is_time else "linear",
        tools="xpan,xwheel_zoom" if name in ("explore", "replay", "members") else "",
        toolbar_location=None,
        background_fill_alpha=0,
        border_fill_alpha=0,
        outline_line_color=None,
        min_border_top=6,
        min_border_right=10,
        output_backend="canvas",
    )
    if chart.rows:
        _bars(plot, name)
    else:
        _lines(plot, name, is_filled=chart.is_filled)
    _style(plot, chart)
    return plot


def _lines(plot: figure, name: str, *, is_filled: bool) -> None:
    data = ColumnDataSource(
        {"xs": [], "ys": [], "color": [], "label": [], "width": [], "alpha": []}, name=f"{name}:data"
    )
    if is_filled:
        area = ColumnDataSource({"x": [], "y": []}, name=f"{name}:area")
        plot.varea("x", 0, "y", source=area, color="#2dd4a7", alpha=0.16)
    lines = plot.multi_line("xs", "ys", source=data, line_color="color", line_width="width", line_alpha="alpha")
    plot.add_tools(
        HoverTool(renderers=[lines], tooltips=[("", "@label"), ("", "$data_y{0,0.[0000]}")], line_policy="nearest")
    )
    _markers(plot, name)


def _markers(plot: figure, name: str) -> None:
    """Add glyphs for events: labeled dashed lines for failures, joins and Raft terms, and triangles for checkpoints."""
    flags = ColumnDataSource({key: [] for key in ("x", "color", "label", "y", "align", "offset")}, name=f"{name}:flags")
    plot.vspan("x", source=flags, line_color="color", line_dash=[3, 3], line_width=1.5, line_alpha=0.8)
    words = plot.text(
        "x", "y", "label", source=flags, text_color="color", text_font=value(FONT), text_font_size="10px",
        x_offset="offset", text_align="align", text_baseline="top", text_font_style="bold", name=f"{name}:words",
    )  # fmt: skip
    words.glyph.update(padding=2, border_radius=3, background_fill_alpha=0.9)  # keeps labels readable on top of lines
    marks = ColumnDataSource({"x": [], "y": [], "label": []}, name=f"{name}:marks")
    triangles = plot.scatter("x", "y", source=marks, marker="triangle", size=8, color="#7fb650", line_color=None)
    plot.add_tools(HoverTool(renderers=[triangles], tooltips=[("", "@label")]))


def _bars(plot: figure, name: str) -> None:
    columns: dict[str, list[Any]] = {key: [] for key in ("row", "left", "right", "color", "label", "word", "tall")}
    data = ColumnDataSource(columns, name=f"{name}:data")
    bars = plot.hbar("row", "tall", "right", "left", source=data, color="color", line_width=0.5)
    plot.add_tools(HoverTool(renderers=[bars], tooltips=[("", "@label")]))
    plot.text("left", "row", "word", source=data, text_color=ON_BARS, text_font=value(FONT), text_font_size="10px",
              text_font_style="bold", x_offset=4, text_baseline="middle")  # fmt: skip


def _style(plot: figure, chart: Chart) -> None:
    for axis in plot.axis:
        axis.update(axis_line_color=None, major_tick_line_color=None, minor_tick_line_color=None)
        axis.update(major_label_text_color=TEXT, major_label_text_font=FONT, major_label_text_font_size="11px")
    plot.xgrid.grid_line_color = None
    plot.ygrid.grid_line_color = None if chart.rows else GRID
    if chart.is_time:
        plot.xaxis.formatter = CLOCK.clone()
    plot.xaxis.ticker = (DatetimeTicker if chart.is_time else BasicTicker)(desired_num_ticks=5)
    if not chart.rows:
        plot.yaxis.formatter = CustomJSTickFormatter(code=NUMBERS)
        plot.yaxis.ticker = BasicTicker(desired_num_ticks=5)


def all_charts() -> dict[str, Any]:
    return {name: draw(name, chart) for name, chart in CHARTS.items()}
