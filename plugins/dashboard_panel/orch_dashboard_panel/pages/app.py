"""One viewer's session: the header, and the pages, which are built when first opened and updated while visible."""

import contextlib
import logging
import math
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import panel as pn

from orch_dashboard_panel.job_client import name_digest
from orch_dashboard_panel.pages import plugin_panels
from orch_dashboard_panel.pages.alerts import Alerts
from orch_dashboard_panel.pages.browser_tab import BrowserTab
from orch_dashboard_panel.pages.cards import STYLE, Page, pane, set_markup
from orch_dashboard_panel.pages.cluster import Cluster
from orch_dashboard_panel.pages.content import header
from orch_dashboard_panel.pages.content.job_view import JobView, Loading, Missing
from orch_dashboard_panel.pages.explore import Explore
from orch_dashboard_panel.pages.incidents import Incidents
from orch_dashboard_panel.pages.logs import Logs
from orch_dashboard_panel.pages.overview import Overview, OverviewDetails
from orch_dashboard_panel.pages.reader import Reader
from orch_dashboard_panel.pages.resources import Resources
from orch_dashboard_panel.pages.stacks import Stacks
from orch_dashboard_panel.pages.traces import Traces
from orch_dashboard_panel.pages_process import PATH_HEADER
from orch_dashboard_panel.runs import style
from orch_dashboard_panel.runs.page import RunsPage
from orch_dashboard_panel.runs.shared_job_cache import Snapshot

TEMPLATE: Final = (Path(__file__).parent / "template.html").read_text()
PERIODS_S: Final = {"1 min": 60, "5 min": 300, "15 min": 900, "1 h": 3600, "1 day": 86_400, "Whole job": math.inf}
DETAILS: Final = "details"  # the lower part of the Overview, which has no entry in the navigation
LOAD_TIMEOUT_TICKS = 3  # for the data of a new page, which costs much less if it is sent in one piece
PREPARE_TICKS = 10
FREEZE = "Freeze page"
UNFREEZE = "Unfreeze page"

logger = logging.getLogger(__name__)


class App:
    """The dashboard in one browser tab, which shows the job named `job` with the data that `reader` fetches.

    `snapshot` is the cache of jobs that the Runs page may show. `is_owner` is false for the guest of a shared
    dashboard, who may not see the Logs and Stacks pages.
    """

    def __init__(self, reader: Reader, snapshot: Snapshot, job: str, *, is_owner: bool) -> None:
        self._reader = reader
        self._job = job
        self._document: Any = pn.state.curdoc
        self._tab = tab = BrowserTab()  # type: ignore[no-untyped-call]
        cards, pages = plugin_panels.create()
        self._menu: dict[str, tuple[str, Callable[[], Page | RunsPage]]] = {
            "overview": ("Overview", Overview),
            DETAILS: ("Overview", lambda: OverviewDetails(*cards)),
            "cluster": ("Cluster", Cluster),
            "incidents": ("Incidents", Incidents),
            "traces": ("Traces", Traces),
            "logs": ("Logs", lambda: Logs(is_owner=is_owner)),
            "stacks": ("Stacks", lambda: Stacks(is_owner=is_owner)),
            "resources": ("Resources", Resources),
            "alerts": ("Alerts and insights", lambda: Alerts(tab)),
            "explore": ("Explore", lambda: Explore(tab)),
            "runs": ("Runs", lambda: RunsPage(snapshot, [job], tab.time_zone())),
            **pages,
        }
        self._slots = {name: pn.Column(css_classes=["slot"], **STYLE) for name in self._menu}
        self._pages: dict[str, Page | RunsPage] = {}
        self._choices: dict[str, str] = {}  # by page
        self._facts = pane()
        self._clock = pane()
        self._problems = pane()
        self._period = pn.widgets.Select(options=[*PERIODS_S], value="5 min", **style.widget(width=104))
        self._pause = pn.widgets.Toggle(label=FREEZE, **style.widget())
        self._name = ""  # the visible page
        self._changed_tick = reader.tick  # when the viewer last acted
        self._unfinished = [*self._menu]  # the pages that this tab has not received since the job's end
        self._has_status = self._is_scheduled = self._needs_update = False
        self._is_loaded = False
        tab.on_msg(lambda _: self._schedule(is_requested=True))
        tab.param.watch(self._on_change, ["route", "colors", "zoom"])
        tab.param.watch(lambda _: self._schedule(), "has_all_scripts")
        self._period.param.watch(lambda _: tab.param.update(zoom=[]), "value")
        self._period.param.watch(self._on_change, "value")
        self._pause.param.watch(lambda event: event.obj.param.update(label=UNFREEZE if event.new else FREEZE), "value")
        self._opens_overview = pn.state.headers.get(PATH_HEADER) == "/"
        if self._opens_overview:
            reader.listeners.add(self._prepare)
        pn.state.onload(self._on_load)
        pn.state.on_session_destroyed(self._close)

    def template(self, scope: str) -> pn.Template:
        """Return the HTML template that all pages share. `scope` is a caption that states which jobs are listed."""
        panes = {"facts": self._facts, "clock": self._clock, "problems": self._problems}
        # A pane that is a root would make Panel load MathJax, which is its largest script.
        roots: dict[str, Any] = {name: pn.Row(one, **STYLE) for name, one in panes.items()} | {"tab": self._tab}
        roots |= {"period": self._period, "pause": self._pause} | {f"page_{k}": v for k, v in self._slots.items()}
        template = pn.Template(TEMPLATE, items=roots, location=True)
        titles = {name: title for name, (title, _) in self._menu.items() if name != DETAILS}
        for name, value in {
            "app_favicon": "",
            "scope": scope,
            "opens_overview": self._opens_overview,
            "quoted_job": shlex.quote(self._job),
            "job_digest": name_digest(self._job),
            "titles": titles,
        }.items():
            template.add_variable(name, value)
        return template

    def show_error(self, error: Exception) -> None:
        """Show an exception that a callback has raised. The traceback goes to the log only."""
        if isinstance(page := self._pages.get(self._name), RunsPage):
            page.show_error(error)
        else:
            logger.error("event=page-failed page=%s", self._name, exc_info=error)
            self._tab.notify(f"{type(error).__name__}: {error}")

    def _close(self, _context: object) -> None:
        """Stop updating, and free the pages with their curves, because Panel keeps the newest session in memory."""
        self._reader.listeners.difference_update({self._prepare, self._schedule})
        self._pages.clear()
        for slot in self._slots.values():
            slot.clear()

    def _prepare(self) -> None:
        """Load the Overview's data and build its cards while the browser is still loading its scripts."""
        if not self._name and self._reader.tick < self._changed_tick + PREPARE_TICKS:
            self._invalidate("overview")
            overview = self._pages["overview"]
            job = self._view("overview")
            for kind in ("alerts", "spec"):  # for the header
                with contextlib.suppress(Loading, Missing):
                    job.fetch(kind)
            if isinstance(overview, Page) and not overview.refresh(job, self._reader.tick, {}):
                return
        self._reader.listeners.discard(self._prepare)

    def _on_change(self, *_: object) -> None:
        name, _slash, choice = self._tab.route.partition("/")
        if name not in self._menu:
            return
        choice = unquote(choice) or self._choices.get(name, "")
        self._name = name
        self._choices[name] = choice
        self._reader.listeners.add(self._schedule)
        self._document.theme = style.THEME  # only now, because Panel sets its own when it renders the template
        self._invalidate(name)
        if name == "overview" and DETAILS in self._pages:
            self._invalidate(DETAILS)
        self._needs_update = True
        self._changed_tick = self._reader.tick
        self._schedule()

    def _invalidate(self, name: str) -> None:
        """Mark the page `name` for a full update, and build the page first if it does not exist."""
        if name not in self._pages:
            try:
                self._pages[name] = self._menu[name][1]()
            except Exception as error:  # noqa: BLE001 - the card shows and logs it
                self._pages[name] = Page(name, plugin_panels.failed(self._menu[name][0], error))
        if isinstance(page := self._pages[name], Page):
            page.invalidate()

    def _lacks_result(self) -> bool:
        return self._has_status and bool(self._unfinished) and self._reader.has_result()

    def _on_load(self) -> None:
        self._is_loaded = True
        self._schedule()

    def _schedule(self, *, is_requested: bool = False) -> None:
        """Schedule an update if one is due. `is_requested` is true if the browser has waited for one in vain."""
        if not (self._is_loaded and self._name):  # Panel discards updates until the browser has loaded the page
            return
        is_due = self._lacks_result() or self._needs_update or self._tab.is_painted
        if (is_due or is_requested) and not self._is_scheduled:
            self._is_scheduled = True
            self._document.add_next_tick_callback(self._update)

    def _update(self) -> None:
        self._is_scheduled = False
        with pn.io.hold(self._document):
            try:
                if self._lacks_result():
                    self._show_result()
                is_incomplete = self._name == "overview" and DETAILS not in self._pages
                if self._needs_update or is_incomplete or not self._pause.value or self._name == "runs":
                    self._show_header(self._view(self._name))
                    self._needs_update = not self._show_visible_page()
            except Loading:
                self._needs_update = True
                return
            except Missing:  # without updates, the tab marks what it shows as outdated
                return
            self._tab.sent += 1

    def _show_visible_page(self) -> bool:
        """Update the page that the viewer has opened, and return whether all of its data has been loaded."""
        is_overview = self._name == "overview"
        if is_overview and DETAILS not in self._pages and self._slots["overview"].objects and self._tab.is_painted:
            self._invalidate(DETAILS)
            self._changed_tick = self._reader.tick
        is_overdue = self._reader.tick >= self._changed_tick + LOAD_TIMEOUT_TICKS
        names = [self._name, DETAILS] if is_overview and DETAILS in self._pages else [self._name]
        return False not in [self._show_page(name, is_overdue=is_overdue) for name in names]

    def _show_result(self) -> None:
        """Send the ended job's final data to the browser, one dashboard page per call.

        Hidden and paused browser tabs are updated too, because they cannot fetch the data once the server has exited.
        """
        name = self._name if self._name in self._unfinished else self._unfinished[0]
        self._show_header(self._view(name))
        self._invalidate(name)
        if self._show_page(name):
            self._unfinished.remove(name)

    def _view(self, page: str) -> JobView:
        period_s = PERIODS_S[self._period.value]
        return self._reader.view(period_s, self._choices.get(page, ""), self._tab.time_zone(), self._tab.zoomed_times())

    def _show_header(self, job: JobView) -> None:
        if not self._has_status and job.status["status"] != "unknown":
            self._has_status = True
            if job.is_over:  # a tab that sees the job end keeps its period
                self._period.value = "Whole job"
                self._unfinished = []
        set_markup(self._facts, header.facts(job))
        set_markup(self._clock, header.time_of_day(job))
        set_markup(self._problems, header.problems(job))
        self._tab.param.update(title=f"{header.verdict(job)[0]} · {self._job}", is_over=job.is_over)

    def _show_page(self, name: str, *, is_overdue: bool = False) -> bool:
        """Update the page `name`, and return whether all of its data has been loaded."""
        page = self._pages[name]
        slot = self._slots[name]
        is_loaded = True
        if isinstance(page, Page):
            is_loaded = page.refresh(self._view(name), self._reader.tick, self._tab.colors)
        else:
            page.follow()
        if name != "overview" and not self._tab.has_all_scripts:
            return False
        if not len(slot) and (is_loaded or is_overdue):
            slot.param.update(objects=[page.__panel__()], css_classes=[])
            self._tab.is_ready = True
        return is_loaded
