"""A job's events as `orch jobs` of commit 59abd4f0 reads them."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

from orch_runtime.agent.previous_runs import EVENTS
from orch_runtime.history.event_files import MergedEvents


def last_events(folder: Path, count: int, kind: str) -> list[dict[str, Any]]:
    (events := MergedEvents()).read(folder / EVENTS)
    return [asdict(event) for event in events.in_order() if event.kind == kind][-count:]
