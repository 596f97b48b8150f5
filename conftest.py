"""Pytest setup for the core and the plugins: warm process starts, test selection, and leak checks."""

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import psutil
import pytest

from tests.support import warm

GRACE_S = 5.0  # to finish what is already ending
HELPERS = ("resource_tracker", "forkserver", warm.NAME)  # there is one of each for the whole session
FULL = os.environ.get("ORCH_CHAOS") == "full"


def pytest_configure() -> None:
    """Set up Hypothesis and warm starts, and re-enable SIGINT, which children of a background job would ignore."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    hypothesis.settings.register_profile("orch", deadline=None)  # a busy machine is no failure
    hypothesis.settings.load_profile("orch")
    warm.install()


def pytest_unconfigure() -> None:
    warm.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose between warm and cold starts before the test's fixtures run, because they may start processes."""
    warm.cold = FULL or item.get_closest_marker("cold") is not None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect `thorough` tests unless ORCH_CHAOS=full, to keep CI within its time on two cores."""
    if not FULL and (left_out := [item for item in items if item.get_closest_marker("thorough")]):
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With `-m live`, `clock` or `slow`, skip test files without that mark: importing all takes ten seconds."""
    mark = str(config.getoption("markexpr")).partition(" ")[0]
    if (
        mark in ("live", "clock", "slow")
        and collection_path.name.startswith("test_")
        and collection_path.suffix == ".py"
    ):
        return True if f"pytest.mark.{mark}" not in collection_path.read_text() else None
    return None


@pytest.fixture(autouse=True)
def _nothing_is_left_behind(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that leaks a child process or a non-daemon thread, and kill the leaked processes."""
    if request.node.get_closest_marker("leaks_processes"):
        yield
        return
    children, threads = set(_children()), set(threading.enumerate())
    yield
    left = [child for child in _children() if child not in children and not _is_started_by(child, children)]
    _, alive = psutil.wait_procs(left, timeout=GRACE_S) if left else ([], [])
    said = [_describe(child) for child in alive]
    for child in alive:
        child.kill()
    psutil.wait_procs(alive, timeout=GRACE_S)
    for thread in set(threading.enumerate()) - threads:
        if not thread.daemon:
            thread.join(GRACE_S)
            if thread.is_alive():
                said.append(f"thread {thread.name}")
    if said:
        pytest.fail(f"left behind: {'; '.join(said)}", pytrace=False)


def _children() -> list[psutil.Process]:
    children = psutil.Process().children(recursive=True)
    return [child for child in children if not any(name in _describe(child) for name in HELPERS)]


def _is_started_by(child: psutil.Process, others: set[psutil.Process]) -> bool:
    """Return whether `child` descends from one of `others`, such as a browser that is shared between tests."""
    try:
        return any(parent in others for parent in child.parents())
    except psutil.Error:
        return False


def _describe(process: psutil.Process) -> str:
    try:
        return f"process {process.pid} ({' '.join(process.cmdline())[:200] or process.name()})"
    except psutil.Error:
        return f"process {process.pid}"
