"""A chart may be painted while the browser applies an update of its data."""

import re

import numpy as np
import panel as pn
import pytest
from bokeh.embed import file_html

from browser import CHROMIUM, MISSING, Tab, chromium
from orch_dashboard_panel.pages import JobView, Line, LineCard
from orch_dashboard_panel.pages.content.lines import Lines
from orch_dashboard_panel.pages.content.markers import Marker

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason=MISSING)]

UPDATE_AND_PAINT = """async data => {
  const [plot] = Bokeh.index.roots
  Bokeh.documents[0].get_model_by_name("loss:flags").data = data
  plot.request_repaint()
  plot.paint()
  await plot.ready
  return plot.export().canvas.toDataURL()
}"""


def test_flags_that_leave_a_chart_disappear_without_an_error():
    line = Line(label="loss", x=np.arange(100.0), y=np.arange(100.0), color="#00ff00")
    flags = [Marker(at_s, f"w{at_s} lost") for at_s in (10, 40, 70)]
    counts = iter([1, 1, 0, 3, 1, 0])
    card = LineCard("Loss", lambda _: Lines(lines=[line], start=0, end=100, flags=flags[: next(counts)]), key="loss")

    def next_plot():
        card.invalidate()
        card.refresh(JobView({}.get, 100.0), 0, {"card": "#ffffff"})
        return pn.panel(card).select(pn.pane.Bokeh)[0].object

    with chromium() as browser:
        tab = Tab(browser.new_page(), "about:blank")
        page = file_html(next_plot(), "inline")  # with links for any Panel extensions that earlier tests have loaded
        tab.page.set_content(re.sub(r'<link[^>]* href="https://[^>]*>', "", page))
        tab.page.wait_for_function("() => Bokeh.documents[0]?.is_idle")
        one, none, three, one_again, none_again = (
            tab.page.evaluate(UPDATE_AND_PAINT, dict(next_plot().select_one({"name": "loss:flags"}).data))
            for _ in range(5)
        )
        tab.close()
    assert none == none_again != one == one_again != three
