"""The error files of ``torch.distributed.elastic``, which hold a process's exception as JSON."""

import contextlib
import json
from pathlib import Path

from orch_runtime.api.host import current_secrets


def write(path: str, message: str, traceback: str, at: float, *, replaces: bool = True) -> None:
    """Write an error file if that is possible. `at` is Unix time in seconds."""
    redact = current_secrets().redact
    details = {"py_callstack": redact(traceback), "timestamp": str(int(at))}
    with contextlib.suppress(OSError), open(path, "w" if replaces else "x", encoding="utf-8") as file:
        json.dump({"message": {"message": redact(message), "extraInfo": details}}, file)


def read(path: Path) -> tuple[str, str, float] | None:
    """Return the message, the traceback and the exact Unix time of an error file, or None if it is unreadable."""
    try:
        message = json.loads(path.read_bytes())["message"]
        at = path.stat().st_mtime
        redact = current_secrets().redact  # torch's `@record` may have written the file
        return redact(str(message["message"])), redact(str(message["extraInfo"]["py_callstack"])), at
    except OSError, ValueError, KeyError, TypeError:
        return None
