"""Helpers that wait for the first of several asyncio tasks, cancel all of them, or end a child process."""

import asyncio
import contextlib
from collections.abc import Awaitable, Collection
from typing import Any


async def wait_for_any(*awaitables: Awaitable[object]) -> None:
    """Wait until one of `awaitables` is done, cancel the others, and raise the exception of the first if it failed."""
    tasks = [asyncio.ensure_future(one) for one in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_all(tasks)


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel `tasks`, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def end_process(process: asyncio.subprocess.Process) -> None:
    """Kill `process` unless it has exited, and wait for it."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    await process.wait()
