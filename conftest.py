"""Pytest setup for the core and the plugins: warm process starts, seeds, and leak checks."""

import gc
import os
import signal
import threading
from collections.abc import Generator, Iterator

import hypothesis
import psutil
import pytest

from tests.support import timeout_factor  # first, as its docstring explains

# isort: split
from orch_testing import live
from orch_testing.polling import hang_limit
from tests.support import open_sockets, warm

GRACE_S = hang_limit(5.0)  # to finish what is already ending
HELPERS = ("resource_tracker", "forkserver", warm.NAME)  # there is one of each for the whole session

pytest_plugins = [
    "tests.support.tiers",
    "tests.support.results",
    "tests.support.cpu_time",
    "tests.support.features",
    "tests.support.rotation",
]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("orch").addoption("--cold", action="store_true", help="start every process as it starts for users")


def pytest_configure(config: pytest.Config) -> None:
    """Set up Hypothesis and warm starts, and keep children from inheriting signals that a background job ignores."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    hypothesis.settings.register_profile(  # the same examples in every run, and a busy machine is no failure
        "orch", derandomize=True, database=None, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
    )
    hypothesis.settings.load_profile("orch")
    # On some CPUs, peft's import of bitsandbytes would download a kernel and run it.
    os.environ["LOCAL_KERNELS"] = f"kernels-community/quantization-bitsandbytes={os.devnull}"
    os.environ.pop("ORCH_NOTIFY", None)  # or the developer would get a message for each test
    config.pluginmanager.register(timeout_factor)
    warm.install()
    open_sockets.install()


def pytest_unconfigure() -> None:
    warm.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose between warm and cold starts before the test's fixtures run, because they may start processes."""
    warm.cold = item.config.getoption("cold") or item.get_closest_marker("cold") is not None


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


@pytest.fixture(autouse=True, scope="session")
def _reference_runs_are_shared(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> None:
    """Give all pytest processes of this run one folder for the results of `plain_weights`."""
    own = tmp_path_factory.getbasetemp()
    folder = (own if worker_id == "master" else own.parent) / "references"
    folder.mkdir(exist_ok=True)
    os.environ[live.REFERENCES] = str(folder)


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
