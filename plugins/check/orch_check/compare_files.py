"""Compares the files of the job with a kill with those of undisturbed jobs.

Names may contain times and process ids, so files are grouped by their *pattern*: the path without its numbers. A group
must still have all its tensors and rows, under whichever names. Additional files are no difference, because a
replacement opens logs of its own. A difference counts only if a second undisturbed job does not have it.
"""

import math
import re
from pathlib import PurePath

from orch_check.compare import Comparison, Difference
from orch_check.written_files import Content, Files

FILES = "files"
NUMBER = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|\d+")
CLOCK = re.compile(r"[1-9]\d{9}|\d\d[-:]\d\d[-:]\d\d")  # such names vary, and need no second job to show it
ABSENT_STEPS = 2  # a table may lack the rows of the step with the kill, and of the one that the survivor finishes


def compare_files(calm: Files, killed: Files, steps: int, again: Files | None = None) -> Comparison:
    """Compare the files after `steps` steps. `again` are those of a second undisturbed job, if there is one."""
    again = calm if again is None else again
    result, found, repeated = Comparison(), _groups(killed), _groups(again)
    details = _split_folders(calm, killed)[:1] if not _split_folders(calm, again) else []
    for pattern, expected in _groups(calm).items():
        present, control = found.get(pattern, {}), repeated.get(pattern, {})
        fixed = {name for name in expected.keys() & control.keys() if not CLOCK.search(name)}
        if missing := sorted(expected if control and not present else fixed - present.keys()):
            details += [f"{name} is missing" for name in missing]
        elif loss := _lost_content(expected, present, steps):
            if _lost_content(expected, control, steps):
                result.not_compared.append(f"{min(expected)}, because it differs between two equal jobs")
            else:
                details.append(loss)
    result.differences = [Difference(FILES, steps, math.inf, detail) for detail in details]
    return result


def _groups(files: Files) -> dict[str, Files]:
    groups: dict[str, Files] = {}
    for name in sorted(files):
        groups.setdefault(NUMBER.sub("#", name), {})[name] = files[name]
    return groups


def _lost_content(expected: Files, present: Files, steps: int) -> str:
    """Describe the first tensors or rows of a group that `present` lacks, or return ""."""
    for name, content in expected.items():
        if content.tensors and content not in ([present[name]] if name in present else present.values()):
            return f"{name} has other tensors" if name in present else f"no file has the tensors of {name}"
    due, rows = (sum(content.rows for content in files.values()) for files in (expected, present))
    if due - rows > math.ceil(due * ABSENT_STEPS / steps):
        return f"{min(expected)} has {rows} rows instead of {due}"
    return ""


def _split_folders(calm: Files, other: Files) -> list[str]:
    """Describe each folder with tensors of which `calm` has one and `other` several, the outermost first."""
    before, after = _folders(calm), _folders(other)
    split = (names for pattern, names in after.items() if len(names) > len(before.get(pattern, {})) == 1)
    return [f"the saves are spread over {' and '.join(names)}" for names in split]


def _folders(files: Files) -> dict[str, Files]:
    saves = (PurePath(name) for name, content in files.items() if content.tensors)
    return _groups({str(folder): Content() for path in saves for folder in path.parents})
