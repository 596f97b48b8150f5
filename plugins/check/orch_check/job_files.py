"""The events and summaries that a job of the check leaves in the sandbox's shared folder."""

import json
import sys
from pathlib import Path
from typing import Any

from orch_core.contracts.event_kinds import EventKind

ORCH = (sys.executable, "-P", "-m", "orch_core.cli.main")
JOB = "check"
EVENTS = f"jobs/{JOB}/events.jsonl"
SUMMARY = f"jobs/{JOB}/summary.json"
STOPPED_SUMMARY = "stopped-summary.json"  # a copy from before the resume


def setup_error(shared: Path) -> str:
    """Return the first error that the job has recorded in a new worker's set-up, or ""."""
    try:
        lines = (shared / EVENTS).read_bytes().split(b"\n")[:-1]
    except FileNotFoundError:
        return ""
    texts = (event["text"] for event in map(json.loads, lines) if event.get("kind") == EventKind.SETUP_FAILED)
    return next((text.split(": ", 1)[-1] for text in texts), "")


def error(summary: Path) -> str:
    """Return the error with which the run of the file `summary` has ended, or ""."""
    failure = _summary(summary).get("failure")
    return str(failure["message"]) if failure else ""


def warnings(shared: Path) -> list[str]:
    """Return the warnings in the summaries of all runs of the job that have ended."""
    return [text for name in (STOPPED_SUMMARY, SUMMARY) for text in _summary(shared / name).get("warnings", ())]


def _summary(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes()) if path.exists() else {}
