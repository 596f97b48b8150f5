"""The look of the Runs page.

Widgets take their colors from the dashboard's CSS variables, and charts use colors that suit both themes. So the theme
changes without the server. The fallbacks in `widgets.css` apply in a notebook.
"""

from pathlib import Path
from typing import Any, Final

import panel as pn

WIDGETS: Final = (Path(__file__).parent / "widgets.css").read_text()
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
LIGHT: Final = {
    "--card": "#ffffff",
    "--text": "#17202b",
    "--dim": "#566373",
    "--bad": "#c01f3f",
    "color-scheme": "light",
}


def card(*, is_light: bool = False) -> dict[str, Any]:
    """Return the arguments that make a Panel layout a card. A light one suits Panel's own colors in both themes."""
    return {"styles": CARD | (LIGHT if is_light else {}), "sizing_mode": "stretch_width", "margin": 0}


def widget(**arguments: Any) -> dict[str, Any]:
    """Return `arguments` for a Panel widget, with the page's style sheet."""
    return {"stylesheets": [WIDGETS], "margin": 0, **arguments}


def text(markup: str = "", **arguments: Any) -> pn.pane.HTML:
    """Return a pane for HTML, in which the caller has escaped all text of users."""
    return pn.pane.HTML(markup, disable_math=True, **widget(**{"sizing_mode": "stretch_width", **arguments}))


def dress(plot: Any) -> None:
    """Give a Bokeh figure the dashboard's look."""
    plot.update(background_fill_color=None, border_fill_color=None, outline_line_color=None, toolbar_location="right")
    plot.toolbar.update(logo=None, autohide=True)
    plot.x_range.range_padding = 0.02
    for grid, axis in zip(plot.grid, plot.axis, strict=True):
        grid.update(grid_line_color=GREY, grid_line_alpha=0.16)
        axis.update(axis_line_color=None, major_tick_line_color=None, minor_tick_line_color=None)
        axis.update(major_label_text_color=GREY, major_label_text_font="Inter, sans-serif")
