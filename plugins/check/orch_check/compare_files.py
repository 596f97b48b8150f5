"""Compares the files that two runs have written.

Names may contain times and process ids, so files are grouped by their *pattern*: the path without its numbers. A group
must still have all its tensors and rows, under whichever names. Additional files are no difference, because a
new worker opens logs of its own. A difference counts only if a repetition of the expected run does not have it.
"""

import math
import re
from collections.abc import Callable, Sequence
from pathlib import PurePath

from orch_check.compare import Comparison, Difference
from orch_check.written_files import RANDOM_STATE, Content, Files

FILES = "files"
SPREAD = "the saves are spread over"
NUMBER = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|\d+")
CLOCK = re.compile(r"[1-9]\d{9}|\d\d[-:]\d\d[-:]\d\d")  # such names vary, and need no second job to show it
FRACTION = re.compile(r"\d\.\d")  # a metric in a name, which rounding may change


def compare_files(calm: Files, killed: Files, steps: int, again: Files | None = None) -> Comparison:
    """Compare the files of a job with a kill after `steps` steps. `again` are those of a second undisturbed job."""
    again = calm if again is None else again
    result = _compare_groups(calm, killed, again, steps, _lost_contents)
    if (split := _split_folders(calm, killed)) and not _split_folders(calm, again):
        result.differences.insert(0, _difference(steps, _spread_over(split[0])))
    return result


def compare_resumed_files(calm: Files, resumed: Files, steps: int, warnings: Sequence[str], again: Files) -> Comparison:
    """Compare the files of a resumed job. A second output folder is no difference if one of its `warnings` names it."""

    def describe(expected: Files, present: Files) -> str:
        has_more_headers = len(present) > len(expected)
        return _lost_contents(expected, present) or ("" if has_more_headers else _other_rows(expected, present))

    result = _compare_groups(calm, resumed, again, steps, describe)
    usual = {name for names in _folders(calm).values() for name in names}
    split = [names for names in _split_folders(calm, resumed) if usual.isdisjoint(names)]  # not a stop's checkpoint
    if split and not _split_folders(calm, again):
        if any(name in text for name in split[0] for text in warnings):
            result.not_compared.append(f"the output folder after a resume: {_spread_over(split[0])}, as the job warns")
        else:
            result.differences.insert(0, _difference(steps, _spread_over(split[0])))
    return result


def compare_with_reference(reference: Files, job: Files, steps: int, *, again: Files, exact: bool) -> Comparison:
    """Compare the names and rows of an undisturbed job's files with those of the reference run, and its repetition.

    Unless the runs have the same results (`exact`), the numbers in names may differ, as in that of the best checkpoint.
    """
    expected = {name: content for name, content in reference.items() if not RANDOM_STATE.search(name)}  # one per rank

    def describe(due: Files, present: Files) -> str:
        if len(present) < len(due) and not CLOCK.search(min(due)):
            return f"there are {len(present)} files like {min(due)} instead of {len(due)}"
        return _other_rows(due, present)

    result = _compare_groups(expected, job, again, steps, describe, lambda name: exact and not FRACTION.search(name))
    due, saves, repeated = ({name for name in files if files[name].tensors} for files in (reference, job, again))
    if exact and len(saves) > len(due) == len(repeated):
        detail = f"{len(saves)} files have tensors instead of {len(due)}, among them {max(saves - due)}"
        result.differences.append(_difference(steps, detail))
    return result


def _compare_groups(
    first: Files,
    other: Files,
    again: Files,
    steps: int,
    describe: Callable[[Files, Files], str],
    keeps_name: Callable[[str], bool] = lambda _: True,
) -> Comparison:
    """Compare each group of `first` with that of `other`. `describe` returns a difference of contents, or ""."""
    result = Comparison()
    found = _groups(other)
    repeated = _groups(again)
    for pattern, expected in _groups(first).items():
        present = found.get(pattern, {})
        control = repeated.get(pattern, {})
        fixed = {name for name in expected.keys() & control.keys() if keeps_name(name) and not CLOCK.search(name)}
        if missing := sorted(expected if control and not present else fixed - present.keys()):
            result.differences += [_difference(steps, f"{name} is missing") for name in missing]
        elif detail := describe(expected, present):
            if describe(expected, control) or describe(control, expected):
                result.not_compared.append(f"{min(expected)}, because it differs between two equal jobs")
            else:
                result.differences.append(_difference(steps, detail))
    return result


def _difference(steps: int, detail: str) -> Difference:
    return Difference(FILES, steps, math.inf, detail)


def _groups(files: Files) -> dict[str, Files]:
    groups: dict[str, Files] = {}
    for name in sorted(files):
        groups.setdefault(NUMBER.sub("#", name), {})[name] = files[name]
    return groups


def _lost_contents(expected: Files, present: Files) -> str:
    """Describe the first tensors of a group that `present` lacks, or else its lack of rows, or return ""."""
    for name, content in expected.items():
        if content.tensors and content not in ([present[name]] if name in present else present.values()):
            return f"{name} has other tensors" if name in present else f"no file has the tensors of {name}"
    due, rows = (sum(content.rows + content.entries for content in files.values()) for files in (expected, present))
    return f"{min(expected)} has {rows} rows instead of {due}" if rows < due else ""


def _other_rows(expected: Files, present: Files) -> str:
    """Describe any difference in the number of rows in a group of tables, or return ""."""
    due, rows = (sum(content.rows for content in files.values()) for files in (expected, present))
    return f"{min(expected)} has {rows} rows instead of {due}" if rows != due else ""


def _split_folders(calm: Files, other: Files) -> list[list[str]]:
    """Return each group of folders with tensors of which `calm` has one and `other` several, the outermost first."""
    before = _folders(calm)
    return [[*names] for pattern, names in _folders(other).items() if len(names) > len(before.get(pattern, {})) == 1]


def _spread_over(folders: Sequence[str]) -> str:
    return f"{SPREAD} {' and '.join(folders)}"


def _folders(files: Files) -> dict[str, Files]:
    saves = (PurePath(name) for name, content in files.items() if content.tensors)
    return _groups({str(folder): Content() for path in saves for folder in path.parents})
