"""The progress display of `orch update`: a line for each stage, and reminders while a stage takes long."""

import json
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from orch_core.contracts.code_update import UpdateStage
from orch_core.contracts.errors import OrchError, Unreachable
from orch_runtime.agent import folder
from orch_runtime.cli import job_client
from orch_runtime.status_types import StatusJson, UpdateJson

POLL_S = 0.2
REMIND_S = 10.0
LEADERLESS_S = 60.0  # coordinators may move or restart meanwhile


def await_outcome(path: Path, update_id: str, say: Callable[[str], None]) -> UpdateJson:
    """Wait until a code update (`orch update`) has succeeded or failed, and call `say` with each progress message.

    `path` is the job's folder. Returns the outcome in the form of the "update" field of `orch status --json`. Raises
    Unreachable if the job has no leader for too long. Raises OrchError if neither the leader nor the job's files have
    the outcome.
    """
    from orch_runtime.rpc.client import Inspector

    began = leader_seen_at = printed_at = time.monotonic()
    stage = None
    with Inspector() as inspector:
        while True:
            now = time.monotonic()
            status = _status(path, inspector.inspect_at)
            update = None if status is None else status.get("update")
            if update is not None and update["id"] == update_id and not UpdateStage(update["stage"]).is_open:
                return update
            if status is None and not folder.may_run(path):
                return _logged_outcome(path, update_id)
            if status is not None and not status["stale"]:
                if update is None or update["id"] != update_id:
                    return _logged_outcome(path, update_id)
                leader_seen_at = now
                if update["stage"] != stage:
                    stage = update["stage"]
                    printed_at = now
                    say(_stage_text(update))
                elif now - printed_at >= REMIND_S:
                    printed_at = now
                    say(f"after {now - began:.0f} s: {_activities(status)}")
            if now - leader_seen_at >= LEADERLESS_S:
                raise Unreachable("the job has no leader; the update continues when it has one: see `orch status`")
            time.sleep(POLL_S)


def _status(path: Path, ask: job_client.Inspect) -> StatusJson | None:
    try:
        return job_client.inspect(path, ask)
    except Unreachable:
        return None


def _stage_text(update: UpdateJson) -> str:
    if update["stage"] == UpdateStage.SAVING:
        return "waiting for a checkpoint, at the next point from which the job can resume"
    return f"all workers restart from the checkpoint of step {update['step']}; waiting for the new code's first step"


def _activities(status: StatusJson) -> str:
    """Return a line with the workers' three most common activities and their counts, such as "4 x training"."""
    counts = Counter(row["doing"] or "training" for row in status["workers"] if row["state"] != "gone")
    return (
        "; ".join(f"{count} x {activity}" for activity, count in counts.most_common(3)) or "no worker has started yet"
    )


def _logged_outcome(path: Path, update_id: str) -> UpdateJson:
    """Read the result of a code update (`orch update`) from an ended job's summary file. Raises OrchError."""
    try:
        update: UpdateJson | None = json.loads((path / "summary.json").read_bytes()).get("update")
    except OSError, ValueError:
        update = None
    if update is None or update["id"] != update_id or UpdateStage(update["stage"]).is_open:
        raise OrchError("the job has no record of this update's outcome: `orch status` shows which code it has run")
    return update
