"""A copy of the user's last valid alert rule file, which is passed to a replacement dashboard on another host.

Only its owner can read the copy, because a webhook's URL is a secret.
"""

from pathlib import Path

from orch_core.filesystem import write_atomically

FILE = "alerts-in-use.yaml"


def read(folder: Path) -> str:
    """Return the text of the alert rules saved in a job's folder, or "" if there are none. Raises OSError."""
    try:
        return (folder / FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def write(folder: Path, text: str) -> None:
    """Save the text of the alert rules in a job's folder, atomically. Raises OSError."""
    write_atomically(folder / FILE, text.encode(), mode=0o600, temporary=folder / f"{FILE}.new")
