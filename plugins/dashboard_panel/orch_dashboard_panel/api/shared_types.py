"""Parameter types (timestamps, query resolutions, result limits) and response classes that all API routes share."""

import contextlib
import re
from datetime import datetime
from typing import Annotated, Any, Final

import orjson
from fastapi import Query
from fastapi.responses import JSONResponse
from pydantic import BaseModel, BeforeValidator, ConfigDict, WithJsonSchema

from orch_dashboard_panel.live_feed import ENCODING
from orch_dashboard_panel.promql.parser import seconds

LATEST_S = 1e11  # the year 5138
LONGEST_STEP_S = 1e9
PAGE_LIMIT = 5_000
DURATION: Final = r"([0-9]+(ms|[smhdwy]))+"
_DURATION: Final = re.compile(DURATION)
_NUMBER: Final = re.compile(r"\d+(\.\d*)?([eE][+-]?\d{1,3})?")
_RFC3339: Final = re.compile(r"\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+ -]\d\d:\d\d)")


def _moment(value: Any) -> float:
    text = str(value)
    if _NUMBER.fullmatch(text) and (at_s := float(text)) <= LATEST_S:
        return at_s
    if _RFC3339.fullmatch(text):
        text = f"{text[:19]}{text[19:].replace(' ', '+')}"  # URL decoding turns + into a space
        with contextlib.suppress(ValueError, OverflowError):
            if (at_s := datetime.fromisoformat(text.upper()).timestamp()) >= 0:
                return at_s
    raise ValueError(f"expected Unix seconds, or ISO 8601 with a zone such as 2027-01-15T08:00:00Z, not {text[:40]!r}")


Moment = Annotated[
    float,
    BeforeValidator(_moment),
    WithJsonSchema(
        {"anyOf": [{"type": "number", "minimum": 0, "maximum": LATEST_S}, {"type": "string", "format": "date-time"}]}
    ),
]


def _step(value: Any) -> float:
    text = str(value)
    step_s = seconds(text) if _DURATION.fullmatch(text) else float(text) if _NUMBER.fullmatch(text) else 0.0
    if 0 < step_s <= LONGEST_STEP_S:
        return step_s
    raise ValueError(f"expected seconds, or a length of time such as 15s or 1m30s, not {text[:40]!r}")


Step = Annotated[
    float,
    BeforeValidator(_step),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "number", "exclusiveMinimum": 0, "maximum": LONGEST_STEP_S},
                {"type": "string", "pattern": f"^{DURATION}$"},
            ]
        }
    ),
]
Limit = Annotated[int, Query(ge=1, le=PAGE_LIMIT)]
PromQL = Annotated[str, Query(min_length=1, max_length=10_000, description="PromQL", examples=["orch_step_number"])]


class Json(JSONResponse):
    """A JSON response that encodes NaN as null and numpy arrays as lists."""

    def render(self, content: Any) -> bytes:
        return orjson.dumps(content, option=ENCODING)


class Refusal(BaseModel):
    """The body of a 4xx response."""

    detail: str


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)


REFUSED: Final[dict[int | str, dict[str, Any]]] = {400: {"model": Refusal}, 422: {"model": Refusal}}
MISSING: Final[dict[int | str, dict[str, Any]]] = {404: {"model": Refusal}, **REFUSED}


def seconds_or(moment: float | None, default_s: float) -> float:
    return default_s if moment is None else moment
