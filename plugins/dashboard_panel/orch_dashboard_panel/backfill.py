"""The task that fills the store from the job's folder where telemetry is missing.

That is everything for a job that sends no telemetry here, and otherwise the earlier runs. An ended job's events are
completed too, because a dashboard that is killed with its job loses its last seconds.
"""

import asyncio
import json
import logging
import math
import time

from orch_dashboard_panel import job_history, recorded_curves
from orch_dashboard_panel.dashboard_state import TICK_S, Board
from orch_dashboard_panel.job_client import UNKNOWN, JobError

AGAIN_S = 2.0
READING_SHARE = 0.05  # of the time; a long job is read less often
HISTORY_S = 300.0  # `orch history` inherits the dashboard's low priority
PATIENCE_S = 15.0  # for the first telemetry of a running job

logger = logging.getLogger(__name__)


async def run(board: Board) -> None:
    """Fill the board's store, and keep it up to date until the job ends or its telemetry arrives."""
    job, patient_until = board.job, time.monotonic() + PATIENCE_S

    def is_undecided() -> bool:
        may_arrive = not job.is_over and (time.monotonic() < patient_until or not job.status.get("step"))
        return board.telemetry == "missing" and may_arrive

    while job.status.get("status") == UNKNOWN:  # noqa: ASYNC110
        await asyncio.sleep(TICK_S)
    if job.continued:
        await asyncio.to_thread(board.load_earlier_runs)
        _reload(board)
    while is_undecided():  # noqa: ASYNC110
        await asyncio.sleep(TICK_S)
    if board.telemetry != "received":
        await asyncio.gather(_follow_curves(board), _follow_events(board))
    elif job.continued or job.is_over:
        was_killed = job.is_over and not job.status.get("summary")
        await asyncio.to_thread(recorded_curves.add_new, job, board.store, math.inf if was_killed else job.resumed_s)
        await _add_events(board, math.inf if job.is_over else job.resumed_s)


async def _follow_curves(board: Board) -> None:
    is_first, is_last = True, False
    while not is_last and board.telemetry != "received":
        is_last, began = board.job.is_over, time.monotonic()
        await asyncio.to_thread(recorded_curves.add_new, board.job, board.store)
        if is_first:
            is_first = False
            _reload(board)
        await asyncio.sleep(max(AGAIN_S, (time.monotonic() - began) / READING_SHARE))


async def _follow_events(board: Board) -> None:
    job, is_last, read = board.job, False, None
    while not is_last and board.telemetry != "received":
        is_last = job.is_over
        newest = [event for event in job.status.get("events", ()) if event["kind"] != "checkpoint"]
        if is_last or read != newest:
            read = newest
            await _add_events(board)
        await asyncio.sleep(AGAIN_S)


async def _add_events(board: Board, until_s: float = math.inf) -> None:
    try:
        events = json.loads(await board.job.order("history", "--json", timeout_s=HISTORY_S))["events"]
    except (JobError, OSError, ValueError) as error:
        logger.warning("event=history-not-read error=%r", str(error))
    else:
        job_history.merge_events(board.store, events, until_s)
    _reload(board)


def _reload(board: Board) -> None:
    """Tell the pages to load their data again, because the stream carries only what is newest."""
    board.feed.send("backfill", dict)
