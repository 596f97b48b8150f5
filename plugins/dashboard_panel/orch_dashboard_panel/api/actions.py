"""The API routes that add or remove workers, mute alerts and insights, and change alert rules."""

import asyncio
import re
from typing import Annotated, Literal

from fastapi import APIRouter, HTTPException, Path
from pydantic import Field

from orch_dashboard_panel import page_rules
from orch_dashboard_panel.api.shared_types import MISSING, Json, Refusal, Strict
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.rules import SIZE_LIMIT, read

RULE_NAME = r"^[A-Za-z][A-Za-z0-9_ -]{0,99}$"


class Drain(Strict):
    """The body of a drain request. With `replace`, a new worker starts in the drained worker's slot."""

    replace: bool = False


class Scale(Strict):
    workers: Annotated[int, Field(ge=1, le=10_000)]


class NewSilence(Strict):
    matchers: Annotated[list[Annotated[str, Field(max_length=1000)]], Field(min_length=1, max_length=20)]
    duration_s: Annotated[float, Field(gt=0, le=30 * 86_400)] = 3600.0
    creator: Annotated[str, Field(max_length=200)] = ""
    comment: Annotated[str, Field(max_length=1000)] = ""


class Acknowledgement(Strict):
    who: Annotated[str, Field(min_length=1, max_length=200)] = "somebody"


class RuleText(Strict):
    text: Annotated[str, Field(max_length=SIZE_LIMIT)]


class NewRule(Strict):
    name: Annotated[str, Field(max_length=1000, examples=["LossHigh"])]
    expr: Annotated[str, Field(max_length=10_000, examples=["loss > 5"])]
    duration: Annotated[str, Field(alias="for", max_length=100, examples=["30s"])] = ""
    severity: Literal["critical", "error", "warning", "info"] = "warning"
    summary: Annotated[str, Field(max_length=1000)] = ""


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()

    @api.post("/workers/{worker}/drain", summary="Remove a worker (orch drain)", responses={409: {"model": Refusal}})
    async def drain(worker: Annotated[str, Path(pattern=r"^[ws]\d{1,6}(\.\d{1,9})?$")], how: Drain) -> Json:
        return Json({"said": await board.job.run_command("drain", worker, *(["--replace"] if how.replace else []))})

    @api.post("/scale", summary="Change the number of workers (orch scale)", responses={409: {"model": Refusal}})
    async def scale(wanted: Scale) -> Json:
        return Json({"said": await board.job.run_command("scale", str(wanted.workers))})

    @api.post("/silences", status_code=201, summary="Silence the alerts that match")
    async def silence(new: NewSilence) -> Json:
        now_s = board.clock()
        created = board.alerts.silence(new.matchers, now_s, now_s + new.duration_s, new.creator, new.comment)
        await asyncio.to_thread(board.save_silences)
        return Json(created.to_json(), 201)

    @api.delete("/silences/{silence}", summary="End a silence", responses=MISSING)
    async def end_silence(silence: Annotated[str, Path(pattern="^[0-9a-f]{12}$")]) -> Json:
        ended = board.alerts.silences.pop(silence, None)
        if ended is None:
            raise HTTPException(404, f"there is no silence {silence}")
        await asyncio.to_thread(board.save_silences)
        return Json({"ended": silence})

    @api.post("/alerts/{alert}/acknowledge", summary="Acknowledge an alert", responses=MISSING)
    async def acknowledge(alert: Annotated[str, Path(pattern="^[0-9a-f]{12}$")], by: Acknowledgement) -> Json:
        found = board.alerts.acknowledge(alert, by.who)
        if found is None:
            raise HTTPException(404, f"there is no alert {alert}")
        board.save_alerts()
        return Json(board.describe(found))

    @api.post("/insights/{insight}/dismiss", summary="Hide an insight as long as its cause lasts", responses=MISSING)
    async def dismiss(insight: Annotated[str, Path(max_length=300)]) -> Json:
        if insight not in {known.id for known in board.insights}:
            raise HTTPException(404, "there is no such insight")
        board.dismissed.add(insight)
        return Json({"dismissed": insight})

    @api.post("/alerts/rules/check", summary="Check a rule file")
    async def check(rules: RuleText) -> Json:
        found = await asyncio.to_thread(read, rules.text, "the file")
        return Json({"rules": len(found.rules), "groups": len(found.groups)})

    @api.post("/alerts/rules", summary="Add an alert rule to this job, or change one that was added in this way")
    async def put_rule(rule: NewRule) -> Json:
        name = " ".join(rule.name.split())  # a page shows repeated spaces as one
        if not re.fullmatch(RULE_NAME, name):
            allowed = "up to 100 letters, digits, spaces, - and _"
            raise HTTPException(400, f"give the rule a name that begins with a letter and has {allowed}")
        expr = page_rules.quote_logged_names(rule.expr, board.store)
        board.rulebook.put(page_rules.entry(name, expr, rule.duration, rule.severity, rule.summary))
        board.reload_rules(board.clock())
        return Json({"said": f"The rule {name} is in force."})

    @api.delete("/alerts/rules/{name}", summary="Remove a rule that was added here or on the page", responses=MISSING)
    async def remove_rule(name: Annotated[str, Path(pattern=RULE_NAME)]) -> Json:
        if name not in board.rulebook.added:
            raise HTTPException(404, f"no rule {name} was added here; your other rules are in {board.rulebook.path}")
        board.rulebook.remove(name)
        board.reload_rules(board.clock())
        return Json({"said": f"The rule {name} is removed."})

    return api
