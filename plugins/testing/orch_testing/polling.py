"""Polling for tests, for conditions that have no event to wait on, such as a file or another process's status."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator

from orch_core import timeouts


def hang_limit(seconds: float) -> float:
    """Return a test's limit on a wait that only detects a hang, multiplied by ORCH_TIMEOUT_FACTOR."""
    return seconds * timeouts.factor_in(os.environ)


TIMEOUT_S = hang_limit(60.0)
INTERVAL_S = 0.005

Description = str | Callable[[], object]


class Hung(AssertionError):
    """The failure of a wait that has timed out, or has outlasted the job that it waits for."""


def wait_until[T](
    condition: Callable[[], T | None],
    describe: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = INTERVAL_S,
) -> T:
    """Call `condition` until it returns a true value, and return that value.

    Args:
        condition: The function to poll. Its exceptions propagate.
        describe: The text for the error message, or a function that returns it when the wait fails.
        timeout_s: The maximum time to wait.
        interval_s: The pause between two calls.

    Raises:
        Hung: If the timeout expires.
    """
    pauses = _pauses(describe, timeout_s, interval_s)
    while not (found := condition()):
        time.sleep(next(pauses))
    return found


async def await_until[T](
    condition: Callable[[], T | None],
    describe: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = INTERVAL_S,
) -> T:
    """Poll like :func:`wait_until`, while the event loop runs."""
    pauses = _pauses(describe, timeout_s, interval_s)
    while not (found := condition()):  # noqa: ASYNC110
        await asyncio.sleep(next(pauses))
    return found


def _pauses(describe: Description, timeout_s: float, interval_s: float) -> Iterator[float]:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        yield interval_s
    raise Hung(f"not within {timeout_s:g} s: {describe() if callable(describe) else describe}")
