"""A subset of PromQL, evaluated over the dashboard's stored metrics at many timestamps at once.

Supported: selectors with ``= != =~ !~``, ranges and ``offset``; arithmetic; comparisons with ``bool``; ``and``, ``or``
and ``unless``; ``on``, ``ignoring``, ``group_left`` and ``group_right``; aggregations with ``by`` and ``without``; and
the functions in :mod:`.functions`. Unsupported features (subqueries, ``@``, native histograms) raise an error with
their position. The semantics are those of Prometheus, except that a series becomes stale after three missed exports
(5 to 300 seconds) instead of five minutes.
"""

from orch_dashboard_panel.promql.evaluate import Matrix, Row, evaluate
from orch_dashboard_panel.promql.parser import parse
from orch_dashboard_panel.promql.syntax import Expression, QueryError

__all__ = ["Expression", "Matrix", "QueryError", "Row", "evaluate", "parse"]
