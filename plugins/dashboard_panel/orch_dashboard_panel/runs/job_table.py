"""The sortable table of jobs on the Runs page, with its filter."""

import html
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any

import pandas as pd
import panel as pn
from bokeh.models.widgets.tables import NumberFormatter, ScientificFormatter

from orch_dashboard_panel.runs import style
from orch_jobs import Job
from orch_jobs.listing import usual_metrics

METRICS_SHOWN = 3
HEADER_HEIGHT, ROW_HEIGHT, ROWS_SHOWN = 48, 30, 7
TEXT_COLUMNS = ("job", "state", "started")


class JobTable:
    """A card with the table of jobs. `on_select` gets the names of the selected jobs when the viewer changes them."""

    def __init__(self, on_select: Callable[[list[str]], None], zone: tzinfo = UTC) -> None:
        self._on_select, self._zone = on_select, zone
        self._jobs: Sequence[Job] = ()
        self._selected: Sequence[str] = ()
        self._is_updating = False
        self._heading = style.text(align="center")
        self._filter = pn.widgets.TextInput(**style.widget(placeholder="Filter by name, state or argument", width=260))
        self._table = pn.widgets.Tabulator(
            pd.DataFrame(),
            selectable="checkbox",
            disabled=True,
            show_index=False,
            pagination=None,
            layout="fit_columns",
            row_height=ROW_HEIGHT,
            **style.widget(sizing_mode="stretch_width"),
        )
        self._filter.param.watch(lambda _: self.show(self._jobs, self._selected), "value_input")
        self._table.param.watch(self._on_click, "selection")
        top = pn.Row(self._heading, self._filter, sizing_mode="stretch_width")
        self.card = pn.Column(top, self._table, **style.card())

    def show(self, jobs: Sequence[Job], selected: Sequence[str]) -> None:
        """Show the jobs that are selected or match the filter."""
        self._jobs, self._selected = jobs, selected
        words = (self._filter.value_input or "").lower().split()
        shown = [job for job in jobs if job.name in selected or all(word in _searched(job) for word in words)]
        count = len(jobs) if len(shown) == len(jobs) else f"{len(shown)} of {len(jobs)}"
        self._heading.object = f"<h2>Jobs <small>{count}; select the ones to compare</small></h2>"
        metrics = usual_metrics(jobs, METRICS_SHOWN)
        frame, titles = _frame(shown, metrics, self._zone)
        table, self._is_updating = self._table, True
        try:
            if titles != table.titles or [*frame["job"]] != [*table.value["job"]]:
                height = HEADER_HEIGHT + (ROW_HEIGHT + 1) * min(max(len(shown), 1), ROWS_SHOWN)
                table.param.update(value=frame, titles=titles, height=height, **_formats([*frame.columns]))
            elif (changed := frame.ne(table.value) & (frame.notna() | table.value.notna())).any(axis=None):
                table.patch(frame.loc[changed.any(axis=1), changed.any(axis=0)])  # keeps the viewer's scroll position
            rows = [row for row, job in enumerate(shown) if job.name in selected]
            if rows != sorted(table.selection):
                table.selection = rows
        finally:
            self._is_updating = False

    def _on_click(self, _: object) -> None:
        if not self._is_updating:
            names = [*self._table.value["job"].iloc[self._table.selection]]
            self._on_select([*dict.fromkeys([*(name for name in self._selected if name in names), *names])])


def _searched(job: Job) -> str:
    arguments = (f"{name}={value}" for name, value in job.settings.items() if name[0] == "-" or name == "script")
    return " ".join([job.name, job.state, *arguments]).lower()


def _frame(jobs: Sequence[Job], metrics: Sequence[str], zone: tzinfo) -> tuple[pd.DataFrame, dict[str, str]]:
    """Return a data frame with one row per job, and a dict that maps its column names to HTML titles.

    The columns include the last and best values of `metrics`, and the start time in the time zone `zone`.
    """
    columns: dict[str, Any] = {
        "job": [job.name for job in jobs],
        "state": [job.state for job in jobs],
        "started": [datetime.fromtimestamp(job.started_at, zone).strftime("%Y-%m-%d %H:%M:%S") for job in jobs],
        "steps": [job.steps for job in jobs],
        "duration": [round(job.duration_s) for job in jobs],
        "failures": [job.failures for job in jobs],
        "incidents": [job.counts.incidents for job in jobs],
    }
    titles = {name: name for name in columns} | {"started": f"started\n{html.escape(str(zone))}"}
    for number, name in enumerate(metrics):
        for figure in ("last", "best"):
            values = pd.Series([getattr(job.metrics.get(name), figure, None) for job in jobs], dtype=float)
            if figure == "last" or values.notna().any():
                columns[f"{figure}{number}"], titles[f"{figure}{number}"] = values, f"{figure}\n{html.escape(name)}"
    return pd.DataFrame(columns), titles


def _formats(columns: Sequence[str]) -> dict[str, Any]:
    numbers = [name for name in columns if name not in TEXT_COLUMNS]
    formatters: dict[str, Any] = {
        name: ScientificFormatter(precision=4, nan_format="", null_format="") for name in numbers[4:]
    }
    formatters |= {"steps": NumberFormatter(format="0,0"), "duration": NumberFormatter(format="00:00:00")}
    right = dict.fromkeys(numbers, "right")
    widths = {"job": 210, "state": 90, "started": 160, "steps": 85, "duration": 80, "failures": 70, "incidents": 80}
    return {"formatters": formatters, "text_align": right, "header_align": right, "widths": widths}
