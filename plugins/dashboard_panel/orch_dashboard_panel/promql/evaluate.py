"""Evaluation of a PromQL expression over the stored metrics, at all of the query's evaluation times at once.

An instant vector is represented as a matrix with a row per series and a column per evaluation time. Separate flags mark
where a value is present. NaN cannot mark missing values, because a metric such as the loss can really be NaN.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, assert_never

import numpy as np

from orch_dashboard_panel.logged_metrics import PROCESS_LABELS
from orch_dashboard_panel.metric_names import Labels, without
from orch_dashboard_panel.promql import functions, samples
from orch_dashboard_panel.promql.buckets import LE, completed
from orch_dashboard_panel.promql.functions import Flags, Windows
from orch_dashboard_panel.promql.syntax import (
    COMPARISONS,
    SET_OPERATORS,
    Aggregation,
    Binary,
    Call,
    Expression,
    Kind,
    Matcher,
    Matching,
    Negation,
    Number,
    QueryError,
    QueryTimeout,
    Selector,
    Text,
    kind_of,
    selectors_in,
)
from orch_dashboard_panel.series_buffers import LAST, Floats
from orch_dashboard_panel.store import Series, Store

CELLS_LIMIT = 5_000_000  # series x times of one selector
QUERY_CELLS_LIMIT = 20_000_000  # the same, summed over all selectors of a query
TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class Row:
    labels: Labels  # without the name
    values: Floats
    present: Flags
    name: str = ""

    def with_values(self, values: Floats) -> Row:
        """Return a copy of this series with new `values` and no metric name, because PromQL functions drop the name."""
        return Row(self.labels, values, self.present)


@dataclass(frozen=True, slots=True)
class Matrix:
    """The result of a query: one row per series and one column per time. A scalar is a single row without labels."""

    kind: Kind
    times: Floats
    rows: Sequence[Row]


type Result = Floats | list[Row]  # a scalar's values, or a vector


def evaluate(
    expression: Expression,
    store: Store,
    times: Floats,
    since_s: float = -np.inf,
    *,
    timeout_s: float = TIMEOUT_S,
    clock: Callable[[], float] = time.thread_time,
) -> Matrix:
    """Evaluate `expression` at each of `times`, ignoring the metric samples from before `since_s`.

    `timeout_s` is measured by `clock`. The default is CPU time, so that a busy host delays rules without failing them.

    Raises:
        QueryError: The result is a range vector or a string, too much data is selected, or vector matching is
            ambiguous.
        QueryTimeout: The evaluation has taken longer than `timeout_s`.
    """
    kind = kind_of(expression)
    if kind not in (Kind.SCALAR, Kind.VECTOR):
        raise QueryError(f"a query gives a scalar or an instant vector, not a {kind}", expression.position)
    with np.errstate(all="ignore"):
        result = _Evaluation(store, times, since_s, timeout_s, clock).visit(expression)
    if isinstance(result, list):
        return Matrix(kind, times, [row for row in result if row.present.any()])
    return Matrix(kind, times, [Row((), result, np.ones(len(times), bool))])


class _Evaluation:
    def __init__(
        self, store: Store, times: Floats, since_s: float, timeout_s: float, clock: Callable[[], float]
    ) -> None:
        self._store = store
        self._since_s = since_s
        self._timeout_s = timeout_s
        self._clock = clock
        self._began_s = clock()
        self._earliest_timeout_s = time.monotonic() + timeout_s
        self._cells = 0
        self.times = times

    def visit(self, expression: Expression) -> Result:
        result = self._visit(expression)
        self._check_time(expression)
        return _merge_duplicates(expression, result) if isinstance(result, list) else result

    def _check_time(self, expression: Expression) -> None:
        # Reading the CPU time takes a system call, and CPU time cannot run ahead of real time.
        if time.monotonic() >= self._earliest_timeout_s and self._clock() - self._began_s > self._timeout_s:
            advice = "select fewer series, or use a shorter range or a larger step"
            raise QueryTimeout(f"the query takes longer than {self._timeout_s:g} s: {advice}", expression.position)

    def _visit(self, expression: Expression) -> Result:
        match expression:
            case Number():
                return np.full(len(self.times), expression.value)
            case Selector():
                return self._instant(expression)
            case Negation():
                operand = self.visit(expression.operand)
                return [row.with_values(-row.values) for row in operand] if isinstance(operand, list) else -operand
            case Binary():
                return self._binary(expression)
            case Aggregation():
                return self._aggregate(expression)
            case Call():
                return self._call(expression)
            case Text():
                raise QueryError("the result is a text, not a number", expression.position)
            case _:
                assert_never(expression)

    def vector(self, expression: Expression) -> list[Row]:
        result = self.visit(expression)
        assert isinstance(result, list), "the parser has checked kinds"
        return result

    def scalar(self, expression: Expression) -> Floats:
        result = self.visit(expression)
        assert not isinstance(result, list), "the parser has checked kinds"
        return result

    # ---- selectors

    def _selected(self, selector: Selector) -> Iterator[Series]:
        """Yield the series that match `selector`, within the limits on the query's size and time."""
        on_bound = [matcher for matcher in selector.matchers if matcher.label == LE]
        found = completed(select(self._store, [matcher for matcher in selector.matchers if matcher.label != LE]))
        if on_bound:
            found = [series for series in found if all(_passes(series, matcher) for matcher in on_bound)]
        if len(found) * len(self.times) > CELLS_LIMIT:
            raise QueryError(
                f"{len(found)} series at {len(self.times)} times are too many: select fewer, or use a larger step",
                selector.position,
            )
        self._cells += len(found) * len(self.times)
        if self._cells > QUERY_CELLS_LIMIT:
            message = f"the query reads more than {QUERY_CELLS_LIMIT:,} values: select fewer, or use a larger step"
            raise QueryError(message, selector.position)
        for series in found:
            self._check_time(selector)
            yield series

    def _instant(self, selector: Selector, *, times_only: bool = False) -> list[Row]:
        """Return the latest value of each series that matches `selector`, at each of the query's evaluation times.

        A value that is too old (stale) is marked as absent. With `times_only`, return timestamps instead of values.
        """
        grid = self.times - selector.offset_s
        rows = []
        for series in self._selected(selector):
            if found := samples.latest(self._store, series, grid, self._since_s):
                times, values, present = found
                shown = np.where(present, times if times_only else values, np.nan)
                rows.append(Row(series.labels, shown, present, series.prometheus))
        return rows

    def windows(self, selector: Selector, row: int = LAST, min_points: int = 1) -> Iterable[tuple[Series, Windows]]:
        grid = self.times - selector.offset_s
        for series in self._selected(selector):
            found = samples.in_ranges(
                self._store, series, selector, grid, self._since_s, row=row, min_points=min_points
            )
            if found is not None:
                yield series, found

    # ---- functions

    def _call(self, call: Call) -> Result:
        name = call.function
        arguments = call.arguments
        if name in functions.RANGES:
            return self._range_call(name, arguments)
        if name in functions.VALUES:
            others = [self.scalar(argument) for argument in arguments[1:]]
            compute = functions.VALUES[name]
            rows = self.vector(arguments[0])
            if name == "clamp":  # an empty interval gives no result
                rows = [Row(row.labels, row.values, row.present & ~(others[0] > others[1])) for row in rows]
            return [row.with_values(compute(row.values, *others)) for row in rows]
        match name, arguments:
            case "absent", [operand]:
                return self.absent(operand, self.vector(operand))
            case "absent_over_time", [Selector() as selector]:
                return self.absent(selector, [Row(s.labels, w.grid, w.counts > 0) for s, w in self.windows(selector)])
            case "timestamp", [operand]:
                return self.timestamp(operand)
            case "scalar", [operand]:
                return self.to_scalar(self.vector(operand))
            case "vector", [operand]:
                return [Row((), self.scalar(operand), np.ones(len(self.times), bool))]
            case "histogram_quantile", [q, buckets]:
                return self.histogram_quantile(call, self.scalar(q), self.vector(buckets))
        assert name == "time", "the parser has checked names and kinds"
        return self.times

    def _range_call(self, name: str, arguments: Sequence[Expression]) -> list[Row]:
        selector = next(argument for argument in arguments if isinstance(argument, Selector))
        others = [self.scalar(argument) for argument in arguments if argument is not selector]
        parameter = others[0] if others else self.times
        compute = functions.RANGES[name]
        min_points = functions.MIN_POINTS.get(name, 1)
        rows = []
        for series, windows in self.windows(selector, functions.WINDOW_ROWS.get(name, LAST), min_points):
            present = windows.counts >= min_points
            kept = series.prometheus if name in functions.KEEP_NAME else ""
            rows.append(Row(series.labels, compute(windows, parameter), present, kept))
        return rows

    def absent(self, expression: Expression, rows: Sequence[Row]) -> list[Row]:
        any_present = np.logical_or.reduce([row.present for row in rows]) if rows else np.zeros(len(self.times), bool)
        matchers = expression.matchers if isinstance(expression, Selector) else ()
        uses = Counter(matcher.label for matcher in matchers)
        exact = [m for m in matchers if m.operator == "=" and m.value and uses[m.label] == 1]
        labels = tuple(sorted((m.label, m.value) for m in exact if m.label != "__name__"))
        return [Row(labels, np.ones(len(self.times)), ~any_present)]

    def timestamp(self, expression: Expression) -> list[Row]:
        """Evaluate PromQL's `timestamp(expression)`.

        For a plain metric selector, return when each sample was recorded. Otherwise return the query's evaluation
        times.
        """
        if isinstance(expression, Selector):
            return [row.with_values(row.values) for row in self._instant(expression, times_only=True)]
        return [row.with_values(np.where(row.present, self.times, np.nan)) for row in self.vector(expression)]

    def to_scalar(self, rows: Sequence[Row]) -> Floats:
        """Evaluate PromQL's `scalar()` on the series in `rows`.

        At each evaluation time, the result is NaN unless exactly one series has a value. Then it is that value.
        """
        if not rows:
            return np.full(len(self.times), np.nan)
        present = np.array([row.present for row in rows])
        values = np.where(present, [row.values for row in rows], 0.0).sum(0)
        return np.where(present.sum(0) == 1, values, np.nan)

    def histogram_quantile(self, call: Call, q: Floats, rows: Sequence[Row]) -> list[Row]:
        histograms: dict[tuple[str, Labels], list[tuple[float, Row]]] = {}
        for row in rows:
            with suppress(KeyError, ValueError):  # the series is no bucket
                bound = float(dict(row.labels)[LE])
                histograms.setdefault((row.name, without(row.labels, (LE,))), []).append((bound, row))
        found = []
        for (_, labels), buckets in histograms.items():
            self._check_time(call)
            found.append(self._quantile_of(q, labels, buckets))
        return found

    def _quantile_of(self, q: Floats, labels: Labels, buckets: list[tuple[float, Row]]) -> Row:
        buckets.sort(key=lambda pair: pair[0])
        bounds = np.array([bound for bound, _ in buckets])
        counts = np.array([row.values for _, row in buckets])
        present = np.array([row.present for _, row in buckets])
        values = np.full(len(self.times), np.nan)
        for k in range(len(self.times)):
            mask = present[:, k]
            values[k] = functions.histogram_quantile(q[k], bounds[mask], counts[mask, k])
        return Row(labels, values, np.logical_or.reduce(present))

    # ---- operators

    def _binary(self, node: Binary) -> Result:
        left = self.visit(node.left)
        right = self.visit(node.right)
        if isinstance(left, list) and isinstance(right, list):
            return self._combine(node, left, right)
        if isinstance(left, list):
            assert not isinstance(right, list)
            return [_apply_operator(node, row, row.values, right, row.values) for row in left]
        if isinstance(right, list):
            return [_apply_operator(node, row, left, row.values, row.values) for row in right]
        return _compute(node.operator, left, right)

    def _combine(self, node: Binary, left: list[Row], right: list[Row]) -> list[Row]:
        """Apply an operator to two vectors. A logged value holds for the whole job, so it matches any labels."""
        if node.operator in SET_OPERATORS:
            if node.operator != "or" and (self._is_logged(node.left, left) or self._is_logged(node.right, right)):
                right = [copy for row in right for copy in _with_labels_of(row, left)]
            return _set_operation(node, left, right)
        if matched := _match_vectors(node, left, right):
            return matched
        if self._is_logged(node.left, left):
            return _match_vectors(node, _with_labels_of(left[0], right), right)
        if self._is_logged(node.right, right):
            return _match_vectors(node, left, _with_labels_of(right[0], left))
        return []

    def _is_logged(self, expression: Expression, rows: Sequence[Row]) -> bool:
        """Return whether `rows`, the result of `expression`, is one series that comes only from logged values."""
        if len(rows) != 1:
            return False
        sources = [series for one in selectors_in(expression) for series in select(self._store, one.matchers)]
        return bool(sources) and all(series.is_logged for series in sources)

    # ---- aggregations

    def _aggregate(self, node: Aggregation) -> list[Row]:
        rows = self.vector(node.operand)
        parameter = self.scalar(node.parameter) if node.parameter is not None else self.times
        groups: dict[Labels, list[Row]] = {}
        for row in rows:
            groups.setdefault((without if node.without else _keep_labels)(row.labels, node.labels), []).append(row)
        is_ranking = node.operator in ("topk", "bottomk")
        if is_ranking and np.isnan(parameter).any():
            raise QueryError(f"{node.operator} needs a number of series, not NaN", node.position)
        found = []
        for labels, members in groups.items():
            self._check_time(node)
            if is_ranking:
                found += _extremes(members, parameter, largest=node.operator == "topk")
            else:
                found.append(_aggregate_rows(node.operator, labels, members, parameter))
        return found


def select(store: Store, matchers: Sequence[Matcher]) -> list[Series]:
    """Return the series that satisfy all `matchers`, using the name index if a matcher gives the exact metric name."""
    names = [m.value for m in matchers if m.label == "__name__" and m.operator == "="]
    with store.lock:
        candidates = list(store.named(names[0])) if names else [*store.series.values(), *store.logged_series()]
    others = [m for m in matchers if not (m.label == "__name__" and m.operator == "=")]
    if names and candidates and candidates[0].is_logged:  # rules from when each worker had its own series pick one
        others = [matcher for matcher in others if matcher.label not in PROCESS_LABELS]
    return [series for series in candidates if all(_passes(series, matcher) for matcher in others)]


def _passes(series: Series, matcher: Matcher) -> bool:
    """Return whether a series satisfies a matcher."""
    if matcher.label == "__name__":
        combine = all if matcher.operator.startswith("!") else any  # either name selects or excludes the series
        return combine(map(matcher.accepts, (series.prometheus, series.name)))
    return matcher.accepts(next((value for key, value in series.labels if key == matcher.label), ""))


def _merge_duplicates(expression: Expression, rows: list[Row]) -> list[Row]:
    """Merge the series in `rows`, the result of `expression`, that have the same name and labels.

    Raises QueryError if two of them have a value at the same time.
    """

    def error_for(key: tuple[str, Labels]) -> QueryError:
        advice = "select one metric, or keep a label that distinguishes them"
        message = f"several series of the result have the labels {_label_text(key[1])}: {advice}"
        return QueryError(message, expression.position)

    return list(_merged(rows, lambda row: (row.name, row.labels), error_for).values())


def _merged[K](rows: Iterable[Row], key_of: Callable[[Row], K], error_for: Callable[[K], QueryError]) -> dict[K, Row]:
    """Merge the series with equal keys. Raises `error_for(key)` if two of them have a value at the same time."""
    found: dict[K, Row] = {}
    for row in rows:
        key = key_of(row)
        if (known := found.setdefault(key, row)) is row:
            continue
        if (known.present & row.present).any():
            raise error_for(key)
        values = np.where(known.present, known.values, row.values)
        found[key] = Row(known.labels, values, known.present | row.present, known.name)
    return found


def _label_text(labels: Labels) -> str:
    return "{" + ", ".join(f'{name}="{value}"' for name, value in labels) + "}"


def _with_labels_of(row: Row, others: Sequence[Row]) -> list[Row]:
    return [Row(other.labels, row.values, row.present, row.name) for other in others]


def _keep_labels(labels: Labels, keys: Iterable[str]) -> Labels:
    wanted = frozenset(keys)
    return tuple(pair for pair in labels if pair[0] in wanted)


def _aggregate_rows(operator: str, labels: Labels, rows: Sequence[Row], parameter: Floats) -> Row:
    values = np.array([row.values for row in rows])
    present = np.array([row.present for row in rows])
    count = present.sum(0)
    any_present = np.logical_or.reduce(present)
    total = np.where(present, values, 0.0).sum(0)
    match operator:
        case "sum":
            result = total
        case "avg":
            result = total / count
            if np.isinf(result).any():  # the sum may have overflowed
                result = np.where(present, values / functions.SCALE, 0.0).sum(0) / count * functions.SCALE
        case "count":
            result = count.astype(np.float64)
        case "group":
            result = np.ones(len(total))
        case "min":
            result = np.fmin.reduce(np.where(present, values, np.nan))
        case "max":
            result = np.fmax.reduce(np.where(present, values, np.nan))
        case "stddev" | "stdvar":
            square = np.where(present, (values - total / count) ** 2, 0.0).sum(0) / count
            result = np.sqrt(square) if operator == "stddev" else square
        case _:
            columns = zip(parameter, values.T, present.T, strict=True)
            result = np.array([functions.quantile(q, column[mask]) for q, column, mask in columns])
    return Row(labels, result, any_present)


def _extremes(rows: Sequence[Row], amount: Floats, *, largest: bool) -> list[Row]:
    """Evaluate PromQL's `topk` (if `largest`) or `bottomk` on the series in `rows`.

    `amount` holds k for each evaluation time. A series is marked as absent whenever its value does not rank among the
    first k. NaN ranks last.
    """
    values = np.array([row.values for row in rows])
    present = np.array([row.present for row in rows])
    order = np.lexsort((-values if largest else values, ~present), axis=0)
    ranks = order.argsort(axis=0, kind="stable")
    kept = present & (ranks < np.floor(amount))
    return [Row(row.labels, row.values, kept[k], row.name) for k, row in enumerate(rows)]


_OPERATORS: Final[dict[str, Callable[[Floats, Floats], Any]]] = {
    "+": np.add,
    "-": np.subtract,
    "*": np.multiply,
    "/": np.divide,
    "%": np.fmod,
    "^": np.power,
    "==": np.equal,
    "!=": np.not_equal,
    ">": np.greater,
    "<": np.less,
    ">=": np.greater_equal,
    "<=": np.less_equal,
}


def _compute(operator: str, left: Floats, right: Floats) -> Floats:
    return np.asarray(_OPERATORS[operator](left, right), np.float64)


def _apply_operator(node: Binary, row: Row, left: Floats, right: Floats, kept: Floats) -> Row:
    """Apply the PromQL operator of `node` to `left` and `right`, and return a series with the labels of `row`.

    A comparison without PromQL's `bool` modifier, such as `x > 5`, filters instead of giving 0 or 1. The result then
    has the values `kept` (here, those of `x`), and is absent wherever the comparison is false.
    """
    result = _compute(node.operator, left, right)
    if node.operator not in COMPARISONS or node.as_bool:
        return Row(row.labels, result, row.present)
    return Row(row.labels, kept, row.present & (result != 0), row.name)


def _key(labels: Labels, matching: Matching) -> Labels:
    return _keep_labels(labels, matching.labels) if matching.on else without(labels, matching.labels)


def _set_operation(node: Binary, left: list[Row], right: list[Row]) -> list[Row]:
    if node.operator == "or":
        return [*left, *_filtered(right, left, node.matching, has_partner=False)]
    return [*_filtered(left, right, node.matching, has_partner=node.operator == "and")]


def _filtered(rows: Iterable[Row], others: Iterable[Row], matching: Matching, *, has_partner: bool) -> Iterator[Row]:
    """Yield `rows`, present only at the times at which they have (or lack) a matching series in `others`."""
    presence = defaultdict[Labels, Flags](lambda: np.zeros(1, bool))
    for other in others:
        key = _key(other.labels, matching)
        presence[key] = presence[key] | other.present
    for row in rows:
        is_kept = presence[_key(row.labels, matching)] == has_partner
        yield Row(row.labels, row.values, row.present & is_kept, row.name)


def _match_vectors(node: Binary, left: list[Row], right: list[Row]) -> list[Row]:
    """Apply the binary operator of `node` to two PromQL vectors, pairing the series that have equal labels.

    The operator's `on` or `ignoring` clause determines which labels are compared.
    """
    swapped = node.matching.many == "right"
    many, one = (right, left) if swapped else (left, right)
    partners = _merge_by_key(node, one)
    found = []
    for row in many if node.matching.many else _merge_by_key(node, many).values():
        partner = partners.get(_key(row.labels, node.matching))
        if partner is None:
            continue
        both = Row(_result_labels(node.matching, row, partner), row.values, row.present & partner.present, row.name)
        operands = (partner.values, row.values) if swapped else (row.values, partner.values)
        found.append(_apply_operator(node, both, *operands, operands[0]))
    return found


def _result_labels(matching: Matching, row: Row, partner: Row) -> Labels:
    if not matching.many:
        return _key(row.labels, matching)
    taken = dict(_keep_labels(partner.labels, matching.include))
    return tuple(sorted({**dict(without(row.labels, matching.include)), **taken}.items()))


def _merge_by_key(node: Binary, rows: Iterable[Row]) -> dict[Labels, Row]:
    """Index the series in `rows` by the labels on which the PromQL operator `node` pairs its operands.

    Series that agree on these labels, such as those of a worker before and after a restart, are merged. Raises
    QueryError if two of them have a value at the same time, because the pairing would be ambiguous.
    """

    def error_for(key: Labels) -> QueryError:
        advice = "add on(...) or ignoring(...), with group_left or group_right"
        message = f"several series match {_label_text(key)} on one side of {node.operator}: {advice}"
        return QueryError(message, node.position)

    return _merged(rows, lambda row: _key(row.labels, node.matching), error_for)
