"""Read-only API routes for alerts, rules, silences and insights."""

from typing import Any

from fastapi import APIRouter

from orch_dashboard_panel import page_rules, telemetry_export
from orch_dashboard_panel.alerts import describe_rule
from orch_dashboard_panel.api.shared_types import Json, Limit
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.metric_spelling_hints import unknown_names
from orch_dashboard_panel.rules import Rule


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()
    alerts = board.alerts

    @api.get("/alerts", summary="Pending and firing alerts, the gravest first")
    async def active() -> Json:
        return Json({"alerts": board.describe_alerts(), "rules_error": board.rulebook.error})

    @api.get("/alerts/history", summary="Alerts that fired or were resolved, newest first")
    async def history(limit: Limit = 200) -> Json:
        rows = [{"time": telemetry_export.iso(row["at_s"]), **row} for row in board.alert_history()[:limit]]
        return Json({"history": rows})

    @api.get("/alerts/rules", summary="Rules in force, their newest values and errors")
    async def rules() -> Json:
        groups = [
            {
                "name": group.name,
                "interval_s": group.interval_s,
                "rules": [rule_report(board, group.name, rule) for rule in group.rules],
            }
            for group in alerts.rules.groups
        ]
        failures = board.sender.failures
        receivers = [{"name": r.name, "error": failures.get(r.name, "")} for r in alerts.rules.receivers]
        book = board.rulebook
        return Json({"groups": groups, "receivers": receivers, "file": str(book.path), "error": book.error})

    @api.get("/silences", summary="Silences, including those that ended within the last day")
    async def silences() -> Json:
        return Json({"silences": [silence.to_json() for silence in alerts.silences.values()]})

    @api.get("/insights", summary="Advice, each with evidence, possible gain and the option to change")
    async def insights() -> Json:
        return Json({"insights": board.describe_insights()})

    return api


def rule_report(board: DashboardState, group: str, rule: Rule) -> dict[str, Any]:
    """Return a rule with the result of its last evaluation, and a `warning` if it uses an unknown name."""
    warning = unknown_names(rule.expression, board.store, board.alerts.rules.rules)
    is_editable = group == page_rules.GROUP and rule.name in board.rulebook.added
    return {**describe_rule(rule), **_health(board, group, rule.name), "warning": warning, "editable": is_editable}


def _health(board: DashboardState, group: str, rule: str) -> dict[str, Any]:
    state = board.alerts.state_of(group, rule)
    health = board.alerts.health.get((group, rule))
    if health is None:
        return {"evaluated_s": None, "error": "", "values": [], "state": state}
    values = [{"labels": dict(labels), "value": value} for labels, value in health.values[:100]]
    return {"evaluated_s": health.evaluated_s, "error": health.error, "values": values, "state": state}
