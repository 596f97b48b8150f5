"""A log row in every step behind a stored rank, which is the costliest main-only code for orch to observe."""

import os

IS_MAIN = os.environ.get("RANK", "0") == "0"


def append_row(*values: object) -> None:
    if IS_MAIN:
        with open("rows.log", "a") as file:
            print(*values, file=file)
