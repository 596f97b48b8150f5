"""The alert rules that were added on the page.

They have a file of their own in the job's folder, so the dashboard never writes to a rule file of the user's.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from orch_core.filesystem import write_atomically

FILE = "page-rules.json"
GROUP = "added on the page"
DEFAULT_SUMMARY = 'The value is {{ $value | printf "%.4g" }}'

Entry = Mapping[str, Any]  # one rule, with the keys that it has in a rule file


def entry(name: str, expr: str, duration: str, severity: str, summary: str) -> Entry:
    """Return a rule in the form of a rule file. `duration` is how long `expr` must hold, or "" to fire at once."""
    return {
        "alert": name,
        "expr": expr,
        "for": duration or "0s",
        "labels": {"severity": severity},
        "annotations": {"summary": summary or DEFAULT_SUMMARY},
    }


def as_group(entries: Mapping[str, Entry]) -> dict[str, Any]:
    return {"name": GROUP, "rules": [*entries.values()]}


def read(path: Path) -> dict[str, Entry]:
    """Return the rules in the file `path` by name. Raises OSError, or ValueError if the file has another form."""
    try:
        return {rule["alert"]: rule for rule in json.loads(path.read_bytes())}
    except FileNotFoundError:
        return {}
    except (TypeError, KeyError) as error:
        raise ValueError("it is not a list of alert rules") from error


def write(path: Path, entries: Mapping[str, Entry]) -> None:
    """Replace the file `path` atomically. Raises OSError."""
    write_atomically(path, json.dumps([*entries.values()], indent=1).encode())
