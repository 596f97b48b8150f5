"""The styles of widgets and charts, including those of plugins.

Widgets take their colors from the dashboard's CSS variables, and charts use colors that suit both the light and the
dark theme. The browser can therefore switch themes without contacting the server. A notebook lacks those variables, so
`widgets.css` provides fallback colors.
"""

from pathlib import Path
from typing import Any, Final

import panel as pn
from bokeh.themes import Theme

WIDGETS: Final = (Path(__file__).parent / "widgets.css").read_text()
PAGE: Final = "static/orch/style.css"
COLORS: Final = (
    *("#4f9cf9", "#f59e0b", "#14b88f", "#a974f5", "#f4516c"),
    *("#7fb650", "#e878c8", "#22b8cf", "#b08968", "#8494a7"),
)
GREY: Final = "#788799"
CARD: Final = {
    "background": "var(--card, transparent)",
    "border": "1px solid var(--line, #8884)",
    "border-radius": "10px",
    "padding": "10px 14px",
    "min-width": "0",
}
FONT: Final = "Inter, Roboto, sans-serif"
TRANSPARENT: Final = dict.fromkeys(("background_fill_color", "border_fill_color", "outline_line_color"))
PLOT: Final[dict[str, Any]] = {
    **TRANSPARENT, "title": None, "toolbar_location": None, "sizing_mode": "stretch_width", "frame_align": False,
    "min_border_top": 6, "min_border_right": 10,
}  # fmt: skip
AXIS: Final[dict[str, Any]] = {
    **dict.fromkeys(("axis_line_color", "major_tick_line_color", "minor_tick_line_color")),
    "major_label_text_font": FONT,
    "major_label_text_color": GREY,
}
GRID: Final[dict[str, Any]] = {"grid_line_color": GREY, "grid_line_alpha": 0.16}
FIGURE_DEFAULTS: Final = {
    "Plot": TRANSPARENT,
    "Axis": AXIS | {"axis_label_text_color": GREY},
    "Grid": GRID,
    "Title": {"text_color": GREY},
    "Legend": {"background_fill_alpha": 0, "border_line_alpha": 0, "label_text_color": GREY, "title_text_color": GREY},
    "BaseColorBar": {"background_fill_alpha": 0, "major_label_text_color": GREY, "title_text_color": GREY},
}
THEME: Final = Theme(json={"attrs": FIGURE_DEFAULTS})  # for plugins' figures; what a plugin sets itself stays
NUMBER_TICKS: Final = """const size = Math.abs(tick)
const [unit, sign] = size >= 1e9 ? [1e9, " G"] : size >= 1e6 ? [1e6, " M"] : size >= 1e4 ? [1e3, " k"] : [1, ""]
return Number((tick / unit).toPrecision(6)) + sign"""
LOCAL_TIME_TICKS: Final = """const apart = ticks.length > 1 ? ticks[1] - ticks[0] : 1000
const local = new Date(tick - 60000 * new Date(tick).getTimezoneOffset()).toISOString().replace("T", " ")
return local.slice(apart >= 216e5 ? 5 : 11, apart >= 6e4 ? 16 : apart >= 1000 ? 19 : 23)"""


def card() -> dict[str, Any]:
    """Return the keyword arguments that style a Panel layout as a card."""
    return {"styles": {**CARD}, "sizing_mode": "stretch_width", "margin": 0}


def widget(**arguments: Any) -> dict[str, Any]:
    """Return the keyword `arguments` for a Panel widget, adding the page's style sheet and no margin as defaults."""
    return {"stylesheets": [WIDGETS], "margin": 0, **arguments}


def text(markup: str = "", **arguments: Any) -> pn.pane.HTML:
    """Return an HTML pane. The caller must escape any user-provided text."""
    return pn.pane.HTML(markup, disable_math=True, **widget(**{"sizing_mode": "stretch_width", **arguments}))


def themed(content: Any) -> Any:
    """Apply the page's theme to a plugin's Panel object and its children, and return the object.

    The object's own style sheets take precedence.
    """
    for part in content.select():
        if "stylesheets" in part.param and not {WIDGETS, PAGE} & {*part.stylesheets}:
            part.stylesheets = [WIDGETS, *part.stylesheets]
    return content
