"""The copy of the user's last valid rule file, through which the rules reach a dashboard on another host.

Only its owner can read the copy, because a webhook's URL is a secret.
"""

import os
from pathlib import Path

FILE = "alerts-in-use.yaml"


def read(folder: Path) -> str:
    """Return the copy in a job's folder, or "" if there is none. Raises OSError if it is unreadable."""
    try:
        return (folder / FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def write(folder: Path, text: str) -> None:
    """Replace the copy in a job's folder atomically. Raises OSError."""
    scratch = folder / f"{FILE}.new"
    with open(os.open(scratch, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as file:
        file.write(text)
    scratch.replace(folder / FILE)
