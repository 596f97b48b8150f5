"""The preview of an alert rule, which evaluates it on the job's recorded data."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from orch_dashboard_panel.metric_spelling_hints import unknown_names
from orch_dashboard_panel.page_rules import quote_logged_names
from orch_dashboard_panel.promql import Expression, Row, evaluate, parse
from orch_dashboard_panel.promql.syntax import COMPARISONS, Binary
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.store import Store

LINES_LIMIT = 12

Points = tuple[str, Floats, Floats]  # a label, times and values


@dataclass(frozen=True, slots=True)
class Preview:
    compared: list[Points]  # the two sides of the rule's comparison, such as a value and its threshold
    firing: list[Points]  # the rule's values, which are NaN where it would not have fired
    alerts: int  # how often it would have begun to fire
    alerts_now: int
    warning: str  # about names without values


def preview(store: Store, query: str, for_s: float, times: Floats) -> Preview:
    """Evaluate a rule at `times`, which are evenly spaced. Raises QueryError."""
    expression = parse(quote_logged_names(query, store))
    firing = []
    alerts = alerts_now = 0
    for row in evaluate(expression, store, times).rows:
        begins = row.present & ~np.append(False, row.present[:-1])
        holds_since = np.maximum.accumulate(np.where(begins, times, -np.inf))
        fires = row.present & (times - holds_since >= for_s)
        alerts += len(np.unique(holds_since[fires]))
        alerts_now += int(fires[-1])
        firing.append(("fires", times, np.where(fires, row.values, np.nan)))
    compared = [*_compared(expression, store, times)]
    return Preview(compared, firing[:LINES_LIMIT], alerts, alerts_now, unknown_names(expression, store))


def _compared(expression: Expression, store: Store, times: Floats) -> Iterator[Points]:
    if isinstance(expression, Binary) and expression.operator in COMPARISONS:
        for side, default in ((expression.left, "value"), (expression.right, "threshold")):
            for row in evaluate(side, store, times).rows[:LINES_LIMIT]:
                yield _label(row) or default, times[row.present], row.values[row.present]


def _label(row: Row) -> str:
    labels = dict(row.labels)
    return labels.get("orch_worker") or labels.get("orch_process") or row.name
