"""The PromQL tokenizer."""

import ast
import re
from dataclasses import dataclass
from typing import Final

from orch_dashboard_panel.promql.syntax import QueryError

LENGTH_LIMIT = 10_000  # characters
_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0, "y": 31_536_000.0}
_DURATION = r"(?:\d+(?:ms|[smhdwy]))+(?![A-Za-z0-9_])"
_TOKENS: Final = re.compile(
    rf"""(?P<space>\s+|\#[^\n]*)
    |(?P<duration>{_DURATION})
    |(?P<number>0[xX][0-9a-fA-F]+|(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?(?![A-Za-z0-9_])|(?:[iI][nN][fF]|[nN][aA][nN])\b)
    |(?P<name>[A-Za-z_:][A-Za-z0-9_:]*)
    |(?P<text>"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|`[^`]*`)
    |(?P<operator>==|!=|=~|!~|>=|<=|[-+*/%^=<>(){{}}\[\],:@])""",
    re.VERBOSE,
)


@dataclass(frozen=True, slots=True)
class Token:
    kind: str  # duration, number, name, text, operator, end
    text: str  # for a string literal: its value, without quotes
    position: int


def tokens(query: str) -> list[Token]:
    """Split a query into tokens, ending with an "end" token. Raises QueryError if it is invalid or too long."""
    if len(query) > LENGTH_LIMIT:
        raise QueryError(f"a query may have at most {LENGTH_LIMIT} characters", LENGTH_LIMIT)
    found, position = [], 0
    while position < len(query):
        match = _TOKENS.match(query, position)
        if match is None:
            raise QueryError(_unknown(query, position), position)
        kind = str(match.lastgroup)
        if kind != "space":
            text = _meaning(match[0], position) if kind == "text" else match[0]
            found.append(Token(kind, text, position))
        position = match.end()
    return [*found, Token("end", "the end", len(query))]


def seconds(duration: str) -> float:
    """Convert a PromQL duration to seconds: `1h30m` gives 5400."""
    parts = re.findall(r"(\d+)(ms|[smhdwy])", duration)
    return sum(float(amount) * _UNITS_S[unit] for amount, unit in parts)


def _meaning(quoted: str, position: int) -> str:
    if quoted[0] == "`":
        return quoted[1:-1]
    try:
        return str(ast.literal_eval(quoted))
    except (SyntaxError, ValueError) as error:
        raise QueryError(f"the text {quoted} has an invalid escape sequence", position) from error


def _unknown(query: str, position: int) -> str:
    if query[position] in "\"'`":
        return "this text has no end"
    return f"{query[position]!r} is not valid here"
