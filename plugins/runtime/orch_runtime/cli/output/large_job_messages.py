"""Short forms of the messages of a large job, in which one lost host or one view concerns many workers."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

from orch_core.host_summary import slot_ranges

LINES_PER_KIND = 5
CLAUSES_SHOWN = 3  # of a view's reason

_ID = r"[ws]\d+(?:\.\d+)?"
_SUBJECT = re.compile(rf"({_ID}) (?!and )(.*)", re.DOTALL)
_LIST = re.compile(rf"\b{_ID}(?:, {_ID}){{4,}}\b")
_VIEW = re.compile(r"(view \d+)(?::| has) ([^(]+) \((.*)\)", re.DOTALL)


def event_lines(events: Iterable[tuple[str, str]]) -> list[str]:
    """Return few lines for events, each given as its kind and text, and keep their order.

    Events that differ only in their worker share a line. Of many lines of one kind, the last ones are only counted.
    """
    lines, seen, left_out = [], Counter[str](), Counter[str]()
    for kind, text, count in _merged(events):
        seen[kind] += 1
        if seen[kind] <= LINES_PER_KIND or kind == "view":
            lines.append(_shortened(text))
        else:
            left_out[kind] += count
    return lines + [
        f'and {count} more events of the kind "{kind}": see events.jsonl' for kind, count in left_out.items()
    ]


def reason_text(reason: str) -> str:
    """Shorten the reason for a view, which has a clause for each worker that has left or joined."""
    merged = _merged(("", clause) for clause in reason.split("; "))
    more = sum(count for _, _, count in merged[CLAUSES_SHOWN:])
    clauses = [_with_ranges(text) for _, text, _ in merged[:CLAUSES_SHOWN]]
    return "; ".join([*clauses, f"and {more} more changes"] if more else clauses)


def _merged(messages: Iterable[tuple[str, str]]) -> Sequence[tuple[str, str, int]]:
    """Merge the (kind, text) pairs that differ only in the worker with which they begin, and count each group."""
    groups: dict[tuple[str, str, int], list[str]] = {}
    for index, (kind, text) in enumerate(messages):
        found = _SUBJECT.fullmatch(text)
        groups.setdefault((kind, found[2], -1) if found else (kind, text, index), []).append(found[1] if found else "")
    return [
        (kind, f"{f'each of {slot_ranges(who)}' if len(who) > 1 else who[0]} {text}".lstrip(), len(who))
        for (kind, text, _), who in groups.items()
    ]


def _shortened(text: str) -> str:
    if not (view := _VIEW.fullmatch(text)):
        return _with_ranges(text)
    members = f"{view[2].count(',') + 1} members" if "," in view[2] else view[2]
    return f"{view[1]}: {members} ({reason_text(view[3])})"


def _with_ranges(text: str) -> str:
    return _LIST.sub(lambda found: slot_ranges(found[0].split(", ")), text)
