"""The state that a Panel session shares with its browser tab. The browser's code is in `browser_tab.js`."""

import json
from datetime import timedelta, timezone, tzinfo
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import panel as pn
import param
from panel.custom import JSComponent

from orch_dashboard_panel.runs.style import widget

LATEST_S = 1e10  # the year 2286


class BrowserTab(JSComponent):
    """An invisible component that reports the browser tab's URL, its theme and which updates it has rendered."""

    route = param.String("", doc="The address after #, such as incidents/3.")
    zoom = param.List(default=[], doc="The Unix times between which the time charts are zoomed, if they are.")
    colors = param.Dict({}, doc="The colors of the theme, which a canvas cannot take from CSS.")
    zone_name = param.String("", doc="The browser's time zone, such as Europe/Berlin.")
    zone_offset_min = param.Integer(0, bounds=(-1439, 1439), doc="That zone's present offset from UTC.")
    title = param.String("orch")
    is_over = param.Boolean(False, doc="Whether the job has ended, so that the page stays true without a connection.")
    is_ready = param.Boolean(False, doc="Whether a page has been sent.")
    has_all_scripts = param.Boolean(False, doc="Whether the tab can show more than the top of the Overview.")
    sent = param.Integer(0, doc="The number of the newest update.")
    painted = param.Integer(0, doc="The newest update that the tab has painted. A hidden tab paints none.")

    _esm = Path(__file__).with_suffix(".js").read_text()

    @property
    def is_painted(self) -> bool:
        """Whether the browser tab has rendered every update that the server has sent."""
        return bool(self.painted == self.sent)

    def time_zone(self) -> tzinfo:
        """Return the browser's time zone, or only its present offset if this host does not know the zone."""
        try:
            return ZoneInfo(self.zone_name)
        except LookupError, ValueError, OSError:
            return timezone(timedelta(minutes=self.zone_offset_min))

    def zoomed_times(self) -> tuple[float, float] | None:
        """Return the start and the end of the viewer's zoom, which are at least a second apart, or None."""
        match self.zoom:
            case [int() | float() as start_s, int() | float() as end_s] if 0 < start_s < end_s < LATEST_S:
                return float(start_s), float(max(end_s, start_s + 1))
        return None

    def navigate(self, route: str) -> None:
        self._send_msg({"route": route})

    def notify(self, sentence: str) -> None:
        """Show a short notification in the browser for a few seconds."""
        self._send_msg({"sentence": sentence})


def action_button(label: str, source: Any, path: str, **body: Any) -> pn.widgets.Button:
    """Return a button that asks for confirmation and then sends a POST from the browser to the REST API.

    `path` is the API route, and `body` holds the JSON fields. In both, "{}" stands for the current value of the input
    widget `source`. Set the confirmation prompts with :func:`set_questions`.

    The button has no Python callback, so a viewer cannot use it to bypass the API's token check.
    """
    button = pn.widgets.Button(label=label, **widget())
    detail = "{ action, value: input.value, questions: cb_obj.origin.tags[0] }"
    code = f'dispatchEvent(new CustomEvent("orch-action", {{ detail: {detail} }}))'
    action = json.dumps({"path": path, "body": body})
    button.js_on_click({"input": source, "action": action}, code)
    return button


def set_questions(button: pn.widgets.Button, questions: dict[str, str]) -> None:
    """Set the confirmation prompts of a button that :func:`action_button` has created.

    `questions` maps a value of the button's input widget, such as a worker id, to the prompt for that value. The key ""
    holds the prompt for all other values.
    """
    button.tags = [json.dumps(questions)]
