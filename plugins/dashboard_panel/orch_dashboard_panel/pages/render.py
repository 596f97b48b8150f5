"""Rendering of the empty dashboard page: the Panel template with all charts.

All URLs that Panel and Bokeh emit are rewritten as relative URLs on this server, so that the page works without
internet access and under any proxy prefix. The page uses only Bokeh's core models, so it loads one of the six bundles
that Panel lists, which saves the browser a sixth of its work.
"""

import io
import re
from pathlib import Path
from typing import Final

import panel
from bokeh.document import Document
from bokeh.resources import Resources

from orch_dashboard_panel.pages.charts import all_charts

TEMPLATE: Final = Path(__file__).parent / "template.html"
SCRIPTS: Final = Resources(mode="server", root_url="/", minified=True, components=["bokeh"])
_ELSEWHERE: Final = re.compile(r'https?://[^"\'\s]*?/panel/[^"\'\s/]*/dist/')
_FROM_ROOT: Final = re.compile(r'(?<=")/(?=static/)')
_OF_PANEL: Final = re.compile(r'<script [^>]*src="/static/extensions/panel/[^"]*"></script>\s*')


def render() -> str:
    """Render the empty page as one HTML document.

    Raises ValueError if the page would load anything from another host, or uses a model that is not Bokeh's.
    """
    template = panel.Template(TEMPLATE.read_text())
    for name, chart in all_charts().items():
        template.add_panel(name, panel.pane.Bokeh(chart, sizing_mode="stretch_width"))
    document = Document()
    with document.models.freeze():  # otherwise adding a chart rescans all earlier ones
        template.server_doc(document, title="orch", location=False)
    foreign = {model.__module__ for model in document.models if not model.__module__.startswith("bokeh.")}
    if foreign:
        raise ValueError(f"the page has no script for models of {', '.join(sorted(foreign))}")
    page = io.StringIO()
    variables = document.template_variables
    panel.io.save.save(document, page, "orch", SCRIPTS, document.template, variables)
    return _local(page.getvalue())


def _local(html: str) -> str:
    html = _FROM_ROOT.sub("", _OF_PANEL.sub("", _ELSEWHERE.sub("/static/extensions/panel/", html)))
    foreign = re.findall(r'(?:src|href)="(?:https?:/)?/[^"]*"', html)
    if foreign:
        raise ValueError(f"the page would load from elsewhere: {', '.join(foreign)}")
    return html
