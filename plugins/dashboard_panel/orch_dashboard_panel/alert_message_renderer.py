"""A subset of Go templates for alert messages: `{{ $labels.orch_worker }} takes {{ $value | printf "%.2f" }} s`.

Templates are checked when their rule file is read, so that errors appear before an alert needs the message.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Final

type Item = str | float

_ACTION: Final = re.compile(r"\{\{(.*?)\}\}", re.DOTALL)
_TOKEN: Final = re.compile(
    r"""\s*(?:(?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)|(?P<number>-?\d+(?:\.\d+)?)|(?P<label>\$labels\.\w+)|(?P<value>\$value\b)
    |(?P<name>[A-Za-z]\w*)|(?P<pipe>\|))""",
    re.VERBOSE,
)
_VERB: Final = re.compile(r"%[-+ #0]*\d*(?:\.\d+)?([a-zA-Z%])")
_LARGE = ("", "k", "M", "G", "T", "P", "E", "Z", "Y")
_SMALL = ("", "m", "u", "n", "p", "f", "a", "z", "y")
_BINARY = ("", "ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi")


class TemplateError(ValueError):
    """An alert message template is invalid or cannot be evaluated."""


def render(template: str, labels: Mapping[str, str], value: float) -> str:
    """Expand a template with an alert's labels and value. Raises TemplateError."""
    return _ACTION.sub(lambda action: _text(_evaluate_action(action[1], labels, value)), template)


def check(template: str) -> None:
    """Validate a template by rendering it with dummy values. Raises TemplateError if it is invalid."""
    if "{{" in _ACTION.sub("", template):
        raise TemplateError(f"a {{{{ has no }}}} in {template!r}")
    render(template, {}, 1.0)


def _evaluate_action(action: str, labels: Mapping[str, str], value: float) -> Item:
    """Evaluate the pipeline inside one `{{ }}`. Each stage's result is the last argument of the next stage."""
    stages: list[list[Item | Callable[..., Item]]] = [[]]
    position = 0
    while position < len(action.rstrip()):
        match = _TOKEN.match(action, position)
        if match is None:
            raise TemplateError(f"{action[position:].strip()!r} in {{{{{action}}}}} is not valid here")
        position = match.end()
        if match["pipe"]:
            stages.append([])
        else:
            stages[-1].append(_token_value(match, labels, value))
    result: Item | None = None
    for stage in stages:
        result = _evaluate_stage(action, stage, result)
    assert result is not None
    return result


def _token_value(match: re.Match[str], labels: Mapping[str, str], value: float) -> Item | Callable[..., Item]:
    if match["text"]:
        return re.sub(r"\\(.)", lambda escape: {"n": "\n", "t": "\t"}.get(escape[1], escape[1]), match["text"][1:-1])
    if match["number"]:
        return float(match["number"])
    if match["label"]:
        return labels.get(match["label"].removeprefix("$labels."), "")
    if match["value"]:
        return value
    if match["name"] not in FUNCTIONS:
        raise TemplateError(f"there is no function {match['name']!r} in templates: there are {', '.join(FUNCTIONS)}")
    return FUNCTIONS[match["name"]]


def _evaluate_stage(action: str, stage: list[Item | Callable[..., Item]], piped: Item | None) -> Item:
    invalid = TemplateError(f"{{{{{action}}}}} is no pipeline of values and functions")
    if not stage or any(callable(item) for item in stage[1:]):
        raise invalid
    first, *rest = stage
    if not callable(first):
        if rest or piped is not None:
            raise invalid
        return first
    try:
        return first(*rest, *([] if piped is None else [piped]))
    except (TypeError, ValueError) as error:
        raise TemplateError(f"{{{{{action}}}}} fails: {error}") from error


def _text(item: Item) -> str:
    return f"{item:.6g}" if isinstance(item, float) else item


def _printf(form: Item, *items: Item) -> str:
    verbs = [verb for verb in _VERB.findall(str(form)) if verb != "%"]
    if len(verbs) != len(items):
        raise ValueError(f"{form!r} needs {len(verbs)} values, not {len(items)}")
    values = [_text(item) if verb in "sqv" else float(item) for verb, item in zip(verbs, items, strict=True)]
    return str(form).replace("%v", "%s").replace("%q", '"%s"') % tuple(values)


def _scaled(value: Item, base: float, large: tuple[str, ...], small: tuple[str, ...]) -> str:
    number = float(value)
    if number == 0 or not math.isfinite(number):
        return f"{number:.4g}"
    power = 0
    while abs(number) >= base and power < len(large) - 1:
        number = number / base
        power = power + 1
    while abs(number) < 1 and -power < len(small) - 1:
        number = number * base
        power = power - 1
    return f"{number:.4g}{large[power] if power >= 0 else small[-power]}"


def _duration(value: Item) -> str:
    """Format seconds like Prometheus' `humanizeDuration`: 3725 gives "1h 2m 5s"."""
    seconds = float(value)
    if not math.isfinite(seconds):
        return f"{seconds}"
    if abs(seconds) < 60:
        return f"{_scaled(seconds, 1000, ('',), _SMALL)}s"
    whole = int(abs(seconds))
    parts = list[str]()
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)):
        amount, whole = divmod(whole, size)
        if amount or parts:
            parts.append(f"{amount}{unit}")
    return ("-" if seconds < 0 else "") + " ".join(parts)


FUNCTIONS: Final[Mapping[str, Callable[..., Item]]] = {
    "printf": _printf,
    "humanize": lambda value: _scaled(value, 1000, _LARGE, _SMALL),
    "humanize1024": lambda value: _scaled(value, 1024, _BINARY, ("",)),
    "humanizeDuration": _duration,
    "humanizePercentage": lambda value: f"{float(value) * 100:.4g}%",
    "toUpper": lambda text: str(text).upper(),
    "toLower": lambda text: str(text).lower(),
}
