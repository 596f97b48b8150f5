"""Shared fixtures for the dashboard's tests."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest


@pytest.fixture
def run() -> Callable[[Awaitable[Any]], Any]:
    """Return a function that runs a coroutine in a new event loop in asyncio's debug mode."""

    def runner(awaitable: Awaitable[Any]) -> Any:
        async def main() -> Any:
            return await awaitable

        with asyncio.Runner(debug=True) as loop:
            return loop.run(main())

    return runner
