"""A launched agent's reports that it has no leader, without which the submitting host stops no stranded job."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from orch_runtime.cluster.output.status_lines import LEADERLESS
from orch_runtime.protocol.agent.quorum_recovery import CONFIRM_S


@contextlib.asynccontextmanager
async def outage_confirmations(announce: Callable[[str], None], is_due: Callable[[], bool]) -> AsyncIterator[None]:
    """Pass the report to `announce` every CONFIRM_S during an `async with` block, if `is_due` returns true then."""

    async def repeat() -> None:
        while True:
            await asyncio.sleep(CONFIRM_S)
            if is_due():
                with contextlib.suppress(OSError):  # the output's disk is full
                    announce(LEADERLESS)

    task = asyncio.create_task(repeat(), name="report-leaderless")
    try:
        yield
    finally:
        task.cancel()
