"""A pytest plugin that lengthens the timeouts which only detect failures, so that slow machines pass the tests.

One factor applies to orch's own timeouts in the processes that tests start (:mod:`orch_core.timeouts`), to the tests'
limits on hangs (`orch_testing.polling.hang_limit`), and to pytest's timeout. ``ORCH_TIMEOUT_FACTOR=5 make test``
changes it. The processes of tests with one of `UNSCALED_MARKS` keep the timeouts that users have.

This module must be imported before the runtime, whose timeouts stay unscaled in pytest's own process: unit tests and
the simulator check them with virtual clocks.
"""

import os

import pytest

from orch_core import timeouts

DEFAULT = "3"
UNSCALED_MARKS = ("clock", "real_timeouts")
CHOSEN = os.environ.setdefault(timeouts.VARIABLE, DEFAULT)

timeouts.FACTOR = 1.0


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    factor = timeouts.factor_in(os.environ)
    for item in items:
        mark = item.get_closest_marker("timeout")
        limit_s = mark.args[0] if mark else config.getoption("timeout") or config.getini("timeout")
        item.add_marker(pytest.mark.timeout(factor * float(limit_s)), append=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Set the factor before the test's fixtures run, because they may start processes."""
    is_unscaled = any(map(item.get_closest_marker, UNSCALED_MARKS))
    os.environ[timeouts.VARIABLE] = "1" if is_unscaled else CHOSEN
