"""The copy of the user's last valid rule file, through which the rules reach a dashboard on another host.

Only its owner can read the copy, because a webhook's URL is a secret.
"""

from pathlib import Path

from orch_core.filesystem import write_atomically

FILE = "alerts-in-use.yaml"


def read(folder: Path) -> str:
    """Return the copy in a job's folder, or "" if there is none. Raises OSError if it is unreadable."""
    try:
        return (folder / FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def write(folder: Path, text: str) -> None:
    """Replace the copy in a job's folder atomically. Raises OSError."""
    write_atomically(folder / FILE, text.encode(), mode=0o600, temporary=folder / f"{FILE}.new")
