"""The heading with which a worker marks its error report in its output, so that the terminal can recognize it."""

import re

_HEADING = re.compile(r"orch: \S+ has failed with this error \((\d+) lines?\):\n")


def with_heading(process: str, report: str) -> str:
    """Return the text `report` about the failure of the worker process `process`, under its heading."""
    lines = report.count("\n") + 1
    return f"orch: {process} has failed with this error ({lines} line{'s' * (lines > 1)}):\n{report}\n"


def find_heading(text: str) -> tuple[str, int, str] | None:
    """Split `text` at its first heading, or return None if it has none.

    Returns the text before the heading, the number of lines in the report, and the text after the heading.
    """
    match = _HEADING.search(text)
    return None if match is None else (text[: match.start()], int(match[1]), text[match.end() :])
