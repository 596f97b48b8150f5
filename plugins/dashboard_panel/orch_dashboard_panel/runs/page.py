"""The Runs page as one Panel object: its widgets, and what happens when they change."""

import html
import io
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, tzinfo
from itertools import cycle
from typing import Any
from urllib.parse import parse_qs, urlencode

import panel as pn

from orch_core.contracts.errors import ConfigurationError
from orch_dashboard_panel.runs import plugin_tabs, style
from orch_dashboard_panel.runs.chart import MAX_SMOOTHING, SMOOTHING, ZOOM_HINT, Chart, smoothing_slider
from orch_dashboard_panel.runs.job_table import JobTable
from orch_dashboard_panel.runs.series import AXES, STEP, Selected
from orch_dashboard_panel.runs.shared_job_cache import Snapshot
from orch_jobs import Catalog, Job, export, settings
from orch_jobs.catalog import Home
from orch_jobs.curve_table import Table, order

REFRESH_MS = 5000
INITIAL_CHARTS = 6
GRID = {"display": "grid", "grid-template-columns": "repeat(auto-fit, minmax(min(100%, 520px), 1fr))", "gap": "12px"}
NO_CURVES = "No curves: nothing has been logged yet, or the job ran before orch recorded curves."

logger = logging.getLogger(__name__)


def compare(*jobs: str, home: Home = None) -> pn.viewable.Viewable:
    """Return the Runs page, for a notebook or `panel serve`. Call ``pn.extension("tabulator")`` first.

    Args:
        *jobs: The names of the jobs to select. Default: the newest job.
        home: The folder with the jobs. Default: ``$ORCH_HOME``, or else ``.orch``.

    Raises:
        ConfigurationError: One of `jobs` does not exist.
    """
    catalog = Catalog(home)
    known = [*catalog.folders()]
    if missing := [name for name in jobs if name not in known]:
        raise ConfigurationError(f"there is no job called {missing[0]!r} in {catalog.home}: orch jobs lists them")
    page = RunsPage(Snapshot(catalog), jobs or known[:1])
    if _is_served():
        pn.state.add_periodic_callback(page.follow, REFRESH_MS)
    return page.layout


class RunsPage(pn.viewable.Viewer):
    """One viewer's Runs page, which compares the training curves of the jobs in the cache `snapshot`.

    `selected` names the jobs that are selected initially. When a server hosts the page, the viewer's choices are stored
    in the URL, and jobs named in the URL override `selected`.
    """

    def __init__(self, snapshot: Snapshot, selected: Sequence[str], zone: tzinfo = UTC) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._snapshot = snapshot
        self._location = pn.state.location if _is_served() else None
        query = parse_qs("" if self._location is None else self._location.search.lstrip("?"), keep_blank_values=True)
        self._names = [*dict.fromkeys(query.get("job", selected))]
        self._chosen_metrics = query.get("metric")  # None: the first few
        self._jobs: Mapping[str, Job] = {}
        self._selected: list[Selected] = []
        self._charts: dict[tuple[str, str, bool], Chart] = {}
        self._cards: dict[tuple[str, str, bool], pn.Column] = {}
        self._is_updating = False
        self._table = JobTable(self._select, zone)
        self._plugins = [plugin_tabs.PluginTab(name) for name in plugin_tabs.with_tab()]
        self._legend = style.text()
        self._notice = style.text(visible=False)
        self._grid = pn.Column(**style.widget(styles=GRID, sizing_mode="stretch_width"))
        curves = _stack(self._controls(query), self._notice, self._grid)
        tabs = [("Curves", curves), *((tab.name, tab.content) for tab in self._plugins)]
        self._tabs = pn.Tabs(*tabs, **style.widget(sizing_mode="stretch_width"))
        self._tabs.param.watch(lambda _: self._show_tab(), "active")
        body = self._tabs if self._plugins else curves
        self.layout = _stack(self._table.card, pn.Column(self._legend, **style.card()), body)
        snapshot.read()
        self._show_snapshot()

    def __panel__(self) -> pn.Column:
        return self.layout

    def follow(self) -> None:
        """Update the page with new data from running jobs, if the polling interval has passed."""
        self._snapshot.follow(self._show_snapshot)

    def show_error(self, error: Exception) -> None:
        """Show an exception that a widget's callback has raised, in the tab that the viewer is using."""
        if self._tabs.active:
            self._plugins[self._tabs.active - 1].fail(error)
        else:
            logger.error("event=runs-page-failed", exc_info=error)
            self._show_notice(f"{type(error).__name__}: {error}", "error")

    def _controls(self, query: dict[str, list[str]]) -> pn.viewable.Viewable:
        axis = query.get("x", [STEP])[0]
        smoothing = SMOOTHING
        with suppress(LookupError, ValueError):
            smoothing = min(MAX_SMOOTHING, max(0.0, float(query["smoothing"][0])))
        choices: dict[str, Any] = {"css_classes": ["choices"]}
        self._metrics = pn.widgets.CheckButtonGroup(**style.widget(styles={"flex": "1 1 300px"}, **choices))
        self._axis = pn.widgets.RadioButtonGroup(
            options=dict(AXES), value=axis if axis in AXES.values() else STEP, **style.widget(**choices)
        )
        self._log = pn.widgets.Toggle(label="Log scale", value=query.get("log") == ["1"], **style.widget())
        self._smoothing = smoothing_slider(smoothing)
        download = pn.widgets.FileDownload(
            callback=self._as_csv, filename="curves.csv", label="Download CSV", **style.widget()
        )
        self._metrics.param.watch(self._on_metrics, "value")
        for widget, name in ((self._axis, "value"), (self._log, "value"), (self._smoothing, "value_throttled")):
            widget.param.watch(self._on_control, name)
        widgets = self._metrics, self._axis, self._log, self._smoothing, download
        return pn.FlexBox(*widgets, gap="8px 20px", align_items="center", **style.card())

    # ---- callbacks

    def _select(self, names: list[str]) -> None:
        self._names = names
        self._show_selection()
        self._write_url()

    def _on_metrics(self, _: object) -> None:
        if not self._is_updating:
            self._chosen_metrics = [*self._metrics.value]
            self._on_control(None)

    def _on_control(self, _: object) -> None:
        self._draw()
        self._write_url()

    def _write_url(self) -> None:
        if self._location is not None:
            query: dict[str, Any] = parse_qs(self._location.search.lstrip("?"))
            query |= {"job": self._names or "", "metric": self._chosen_metrics or (), "x": self._axis.value}
            query |= {"log": int(self._log.value), "smoothing": f"{self._smoothing.value:g}"}
            self._location.search = f"?{urlencode(query, doseq=True)}"

    def _as_csv(self) -> io.BytesIO:
        """Return every recorded value of the jobs and metrics that are shown, without smoothing."""
        tables = {
            one.job.name: Table.of({name: one.curves[name] for name in self._metrics.value if name in one.curves})
            for one in self._selected
        }
        return io.BytesIO(b"".join(text.encode() for text in export.compared_as_csv(tables)))

    # ---- drawing

    def _show_snapshot(self) -> None:
        if self._jobs is not self._snapshot.jobs:
            self._jobs = self._snapshot.jobs
            self._show_selection()

    def _show_selection(self) -> None:
        jobs = [self._jobs[name] for name in self._names if name in self._jobs]
        with pn.io.hold():
            self._table.show([*self._jobs.values()], [job.name for job in jobs])
            if jobs and [id(job) for job in jobs] == [id(one.job) for one in self._selected]:
                return
            self._selected = [*map(Selected.of, jobs, cycle(style.COLORS))]
            self._legend.object = _legend(self._selected)
            self._update_metric_options()
            self._draw()
        self._show_tab()

    def _update_metric_options(self) -> None:
        names = sorted({name for one in self._selected for name in one.curves}, key=order)
        shown = [name for name in names if name in (self._chosen_metrics or ())] or names[:INITIAL_CHARTS]
        if names != self._metrics.options:
            self._is_updating = True
            try:
                self._metrics.param.update(options=names, value=shown)
            finally:
                self._is_updating = False

    def _draw(self) -> None:
        keys = [(name, self._axis.value, self._log.value) for name in sorted(self._metrics.value, key=order)]
        charts = {key: self._charts.get(key) or Chart(key[0], key[1], is_log=key[2]) for key in keys}
        with pn.io.hold():
            for (metric, axis, _), chart in charts.items():
                traces = [one.trace(metric, axis) for one in self._selected if metric in one.curves]
                chart.show(traces, self._smoothing.value or 0.0)
            if keys != [*self._charts]:
                self._cards = {key: self._cards.get(key) or _card(key[0], chart) for key, chart in charts.items()}
                self._charts = charts
                self._grid[:] = [*self._cards.values()]
            self._show_notice(NO_CURVES if self._selected and not self._metrics.options else "")

    def _show_tab(self) -> None:
        for number, content in enumerate(self._tabs):  # Panel would leave the others in the layout, transparent
            content.visible = number == self._tabs.active
        if self._tabs.active:
            self._plugins[self._tabs.active - 1].show([one.job for one in self._selected])

    def _show_notice(self, text: str, kind: str = "dim") -> None:
        self._notice.param.update(object=f'<div class="{kind}">{html.escape(text)}</div>', visible=bool(text))


def _is_served() -> bool:
    return pn.state.curdoc is not None and pn.state.curdoc.session_context is not None


def _card(metric: str, chart: Chart) -> pn.Column:
    title = style.text(f"<h2>{html.escape(metric)}<small>{ZOOM_HINT}</small></h2>")
    return pn.Column(title, chart.pane, **style.card())


def _stack(*parts: pn.viewable.Viewable) -> pn.Column:
    return pn.Column(*parts, **style.widget(styles={"gap": "12px"}, sizing_mode="stretch_width"))


def _legend(selected: Sequence[Selected]) -> str:
    """Return the HTML table of the selected jobs, with their colors and the settings in which they differ."""
    if not selected:
        return '<span class="dim">No job is selected.</span>'
    names = settings.differences([one.job.settings for one in selected])
    rows = ["".join(f"<th>{html.escape(name)}</th>" for name in ("job", *names))]
    for one in selected:
        cells = "".join(f"<td>{html.escape(one.job.settings.get(name, '–'))}</td>" for name in names)
        error = f'<td class="error">{html.escape(one.job.error)}</td>' if one.job.error else ""
        rows.append(f'<td><i style="background: {one.color}"></i>{html.escape(one.job.name)}</td>{cells}{error}')
    about = "the arguments and options in which they differ" if names else "no argument or option differs"
    heading = f"<h2>Selected <small>{about}; the charts mark failures with ✕ and resumes with ▲</small></h2>"
    return f'{heading}<div class="scrolls"><table class="legend"><tr>{"</tr><tr>".join(rows)}</tr></table></div>'
