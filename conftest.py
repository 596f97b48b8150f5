"""Pytest setup for the core and the plugins: warm process starts, test selection, and leak checks."""

import gc
import os
import re
import signal
import threading
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import psutil
import pytest

from tests.support import open_sockets, warm

GRACE_S = 5.0  # to finish what is already ending
HELPERS = ("resource_tracker", "forkserver", warm.NAME)  # there is one of each for the whole session
FULL = os.environ.get("ORCH_CHAOS") == "full"
QUICK = "not live and not clock and not slow or smoke"  # the selection of `make test`
NONE_IS_QUICK = re.compile(r"^pytestmark = \[?pytest\.mark\.(live|clock|slow)\b", re.MULTILINE)


def pytest_configure() -> None:
    """Set up Hypothesis and warm starts, and keep children from inheriting signals that a background job ignores."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    hypothesis.settings.register_profile("orch", deadline=None)  # a busy machine is no failure
    hypothesis.settings.load_profile("orch")
    warm.install()
    open_sockets.install()


def pytest_unconfigure() -> None:
    warm.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose between warm and cold starts before the test's fixtures run, because they may start processes."""
    warm.cold = FULL or item.get_closest_marker("cold") is not None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the millions of objects that the imports create, and which never die."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect `thorough` tests unless ORCH_CHAOS=full, to keep CI within its time on two cores."""
    if not FULL and (left_out := [item for item in items if item.get_closest_marker("thorough")]):
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the test files in which the marks given by `make` select nothing: importing all takes ten seconds."""
    if not collection_path.match("test_*.py"):
        return None
    marks = str(config.getoption("markexpr"))
    if marks == QUICK:
        source = collection_path.read_text()
        return True if NONE_IS_QUICK.search(source) and "pytest.mark.smoke" not in source else None
    if (mark := marks.partition(" ")[0]) in ("live", "clock", "slow"):
        return True if f"pytest.mark.{mark}" not in collection_path.read_text() else None
    return None


@pytest.fixture(autouse=True)
def _nothing_is_left_behind(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that leaks a child process, a non-daemon thread or a socket, and end the processes and sockets."""
    pids, threads = set(psutil.pids()), set(threading.enumerate())
    open_sockets.forget()
    yield
    left = [] if request.node.get_closest_marker("leaks_processes") else _kill_children(pids) + _threads_left(threads)
    if left := left + open_sockets.close_leaked(GRACE_S):
        gc.collect()  # whatever else is unclosed must not warn in a later test
        pytest.fail(f"left behind: {'; '.join(left)}", pytrace=False)


def _kill_children(before: set[int]) -> list[str]:
    """Kill and describe the descendants of this process that are not among the pids `before` and do not end soon."""
    left = [child for pid in set(psutil.pids()) - before if (child := _new_child(pid, before)) is not None]
    _, alive = psutil.wait_procs(left, timeout=GRACE_S)
    described = [_describe(child) for child in alive]
    for child in alive:
        child.kill()
    psutil.wait_procs(alive, timeout=GRACE_S)
    return described


def _threads_left(before: set[threading.Thread]) -> list[str]:
    new = [thread for thread in set(threading.enumerate()) - before if not thread.daemon]
    for thread in new:
        thread.join(GRACE_S)
    return [f"thread {thread.name}" for thread in new if thread.is_alive()]


def _new_child(pid: int, before: set[int]) -> psutil.Process | None:
    """Return the process `pid` if the test has started it, and not an older process, such as a shared browser."""
    try:
        process = psutil.Process(pid)
        for parent in process.parents():
            if parent.pid == os.getpid():
                return None if _is_helper(process) else process
            if parent.pid in before and not _is_helper(parent):
                break
    except psutil.Error:
        pass  # it has ended
    return None


def _is_helper(process: psutil.Process) -> bool:
    return any(name in _describe(process) for name in HELPERS)


def _describe(process: psutil.Process) -> str:
    try:
        return f"process {process.pid} ({' '.join(process.cmdline())[:200] or process.name()})"
    except psutil.Error:
        return f"process {process.pid}"
