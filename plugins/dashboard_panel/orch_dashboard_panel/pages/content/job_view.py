"""`JobView`, through which cards read a job's data, and the exceptions `Loading` and `Missing`."""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from typing import Any, Final, cast

from orch_core.curves.reader import Curve
from orch_dashboard_panel.job_client import FINAL
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.status_types import PageStatus, Progress

Request = tuple[Any, ...]  # see `page_data`
Zoom = tuple[float, float] | None  # two Unix times
Json = Mapping[str, Any]

FRESH_S = 5.0
NO_HISTORY: Final[Json] = {"counts": {}, "time": {}, "runs": [], "checkpoints": [], "incidents": []}
# A large job has a series of these for each worker, host or device, so its pages use their summaries.
SUMMARIZED: Final = ("orch.train.samples", "orch.pass.", "orch.worker.heartbeat.", "process.", "system.", "hw.")


class Loading(Exception):
    """An exception for requested data that has not arrived yet. The card calls its function again later."""


class Missing(Exception):
    """An exception that a card's function raises when it has no data. The card shows the message instead."""


@dataclass(frozen=True, slots=True, eq=False)
class Line:
    """The points of one line of a chart, or of one series of a metric.

    Attributes:
        label: The line's name in the legend.
        x: The Unix times in seconds, ascending.
        y: The value at each of those times.
        color: A CSS color. The default is the next color of the palette.
        width: The width in pixels.
        alpha: The opacity, from 0 to 1.
        has_gaps: Whether a long pause between two points breaks the line.
        labels: The labels of the metric's series, such as `orch_worker`.
    """

    label: str
    x: Floats
    y: Floats
    color: str = ""
    width: float = 1.7
    alpha: float = 1.0
    has_gaps: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)


class JobView:
    """Read-only access to the job at one moment, over the period that the viewer has chosen.

    Nothing here blocks. Data that has not arrived yet raises an exception, which a card's function must let pass: the
    card then shows "Loading…", and calls the function again. All viewers share the results, so do not modify them.

    Args:
        results: The function that looks up the data. The dashboard creates the views, and provides this function.
        period_s: The length of the chosen period, or infinity for the whole job.
        choice: The rest of the page's address, such as "3" in ``#incidents/3``.
        zone: The time zone of the viewer's browser.
        zoom: The Unix times between which the viewer has zoomed the time charts, or None.
    """

    def __init__(
        self,
        results: Callable[[Request], Any],
        period_s: float,
        choice: str = "",
        zone: tzinfo = UTC,
        zoom: Zoom = None,
    ) -> None:
        self._results = results
        self._period_s = period_s
        self.choice = choice
        self.zone = zone
        self.zoom = zoom
        self._end_s: float | None = None  # in the result of `zoomed`
        self._computed: dict[object, Any] = {}

    @functools.cached_property
    def status(self) -> PageStatus:
        """The job's status, as in `orch status --json`."""
        return cast("PageStatus", self.fetch("status"))

    @property
    def spec(self) -> Json:
        """The settings with which the job was started: the fields of `JobSpec`."""
        return cast("Json", self.fetch("spec"))

    @property
    def history(self) -> Json:
        """The `counts`, `time`, `runs`, `incidents` and `checkpoints` of all the job's runs."""
        return self.status.get("history") or NO_HISTORY

    @property
    def events(self) -> Sequence[Json]:
        """The newest events, newest first, with `at_s`, `name`, `text`, `severity` and `attributes`."""
        return cast("Sequence[Json]", self.fetch("events", ""))

    @property
    def curves(self) -> Mapping[str, Curve]:
        """The metrics that the training script has logged, by name. Each has the arrays `step`, `time` and `value`."""
        return cast("Mapping[str, Curve]", self.fetch("curves"))

    @property
    def now_s(self) -> float:
        """The current Unix time, or the time at which the job ended. In a zoomed chart, it is the chart's end."""
        return self._end_s or float(self.status["now_s"])

    @property
    def now(self) -> datetime:
        """The time `now_s` in the time zone of the viewer's browser."""
        return datetime.fromtimestamp(self.now_s, self.zone)

    @property
    def start_s(self) -> float:
        """The Unix time at which the chosen period begins."""
        if math.isfinite(self._period_s):
            return self.now_s - self._period_s
        first = self.history["runs"][0] if self.history["runs"] else self.status
        return min(self.now_s - 60, float(first.get("started_at") or self.now_s))

    @property
    def is_over(self) -> bool:
        """Whether the job has ended."""
        return self.status["status"] in FINAL

    @property
    def is_large(self) -> bool:
        """Whether the job has more than 64 workers, so that the pages summarize its metrics."""
        return bool(self.status.get("is_large"))

    @property
    def progress(self) -> Progress:
        """The `progress` field of `orch status --json`. Its `state` shows whether training is advancing."""
        return self.status.get("progress") or {"state": None}

    def metric(self, name: str) -> list[Line]:
        """Return the time series of the metric `name`, one for each combination of labels.

        With more than 64 workers, summary statistics replace the series of individual workers, hosts and devices.
        """
        if self.is_large and name.startswith(SUMMARIZED):
            name = f"orch.summary.{name}"
        return [Line(name, x, y, labels=labels) for labels, x, y in self.fetch_for_period("series", name)]

    def query(self, promql: str) -> list[Line]:
        """Evaluate the PromQL query `promql`, and return one line per series.

        The lines are named after the shortest label that distinguishes all of the series.
        """
        found = self.fetch_for_period("query", promql)
        keys = sorted({key for one in found for key in one[0]}, key=lambda key: (len(key.removeprefix("orch_")), key))
        kinds = {key: len({labels.get(key) for labels, _, _ in found}) for key in keys}
        keys = [key for key in keys if kinds[key] == len(found) > 1][:1] or [key for key in keys if kinds[key] > 1]

        def name(labels: Mapping[str, str]) -> str:
            return ", ".join(f"{key.removeprefix('orch_')} {labels.get(key, '–')}" for key in keys)

        return [Line(name(labels) or labels["__name__"] or "value", x, y, labels=labels) for labels, x, y in found]

    def fetch_for_period(self, *request: Any) -> Any:
        """Look up job data like :meth:`fetch`, with the chosen period as the last arguments of `request`."""
        end = () if self._end_s is None else (self._end_s,)
        return self.fetch(*request, self._period_s, *end)

    def fetch(self, *request: Any) -> Any:
        """Look up job data for a built-in card. Raises Missing if the dashboard reports an error.

        `request` is a kind of data, such as "series", followed by its arguments. The kinds are not a public API.
        """
        if isinstance(result := self._results(request), Exception):
            raise Missing(str(result))
        return result


def shared[F: Callable[..., Any]](function: F) -> F:
    """Decorate a function of a `JobView` so that all cards and viewers share its cached result.

    The function's other arguments must be hashable.
    """

    @functools.wraps(function)
    def cached(job: JobView, *arguments: Any) -> Any:
        if (key := (function, arguments)) not in job._computed:
            job._computed[key] = function(job, *arguments)
        return job._computed[key]

    return cast("F", cached)


@shared
def zoomed(job: JobView) -> JobView:
    """Return the view for a time chart, whose period is the viewer's zoom if there is one."""
    if job.zoom is None:
        return job
    start_s, end_s = job.zoom
    view = JobView(job._results, end_s - start_s, job.choice, job.zone, job.zoom)
    view._end_s = end_s
    return view


def current(job: JobView, metric: str) -> list[Line]:
    """Return the time series of `metric` that have received a sample in the last `FRESH_S` seconds."""
    return [line for line in job.metric(metric) if job.now_s - line.x[-1] < FRESH_S]


def no_telemetry_reason(job: JobView, otherwise: str, if_over: str = "No telemetry of this period is stored.") -> str:
    """Return the message that explains why a card has no telemetry to show.

    If telemetry is disabled or has never arrived, the message states that cause. In all other cases it is `if_over` for
    an ended job, and `otherwise` for a running job.
    """
    return {
        "off": "Not measured: no dashboard was open while the job ran.",
        "missing": "No telemetry of this run has reached the dashboard.",
    }.get(job.status["telemetry"], if_over if job.is_over else otherwise)


def no_script_data_reason(job: JobView, what: str, otherwise: str) -> str:
    """Return the message that explains why a card has no data from the training script.

    Under `orch torchrun`, the message states that orch cannot see the data named by `what`, such as "loss". For an
    ordinary job, the message is `otherwise`.
    """
    return f"orch {job.status['mode']} does not see the script's {what}." if job.status.get("mode") else otherwise


def no_workers_reason(job: JobView, otherwise: str = "The job has not reported any workers yet.") -> str:
    """Return the message that explains why a card has no workers to show.

    The message is `otherwise` unless the job has ended or its leading coordinator is unreachable.
    """
    if job.is_over:
        return "The job is over: its workers have ended."
    return "Unknown, because no leader answers." if job.status.get("stale") else otherwise
