"""A pytest plugin that measures the CPU time of each test, including that of all processes that the test starts.

With ``--cpu-times FILE`` each test's times are appended to the file as a line of JSON, and the most expensive tests and
files are printed at the end. A fixture that several tests share is charged to the first of them.
"""

import ctypes
import json
import os
import platform
import struct
import sys
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

PROPERTY = "cpu_seconds"  # of a test's last report
SHOWN = 25
PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}  # the system call's numbers


class CpuClock:
    """The CPU time of this process and of the descendants that it starts from now on.

    The kernel's task clock also counts daemons and orphans, such as the agents of `orch run --on`. Where perf events
    are not permitted, only the processes that have been waited for are counted.
    """

    def __init__(self) -> None:
        self._counter = _open_task_clock()

    @property
    def counts_orphans(self) -> bool:
        return self._counter >= 0

    def seconds(self) -> float:
        if not self.counts_orphans:
            return sum(os.times()[:4])
        return int.from_bytes(os.read(self._counter, 8), sys.byteorder) / 1e9

    def close(self) -> None:
        if self.counts_orphans:
            os.close(self._counter)


class Meter:
    """The hooks that add a test's CPU time to its last report, in the process that runs the test."""

    def __init__(self) -> None:
        self._clock, self._began_s = CpuClock(), 0.0

    def pytest_runtest_logstart(self) -> None:
        self._began_s = self._clock.seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            report.user_properties.append((PROPERTY, round(self._clock.seconds() - self._began_s, 3)))
        return report

    def pytest_unconfigure(self) -> None:
        self._clock.close()


class Profile:
    """The hooks that store and print the times, in the process that receives all reports."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._cpu_s: dict[str, float] = {}
        self._wall_s = defaultdict[str, float](float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        self._wall_s[test] += report.duration
        if not isinstance(cpu_s := dict(report.user_properties).get(PROPERTY), float):
            return
        self._cpu_s[test] = cpu_s
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            print(json.dumps({"test": test, PROPERTY: cpu_s, "seconds": round(self._wall_s[test], 3)}), file=file)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        files = defaultdict[str, float](float)
        for test, cpu_s in self._cpu_s.items():
            files[test.partition("::")[0]] += cpu_s
        for kind, times in (("files", files), ("tests", self._cpu_s)):
            terminalreporter.section(f"the most expensive {kind}, of {sum(times.values()):.0f} s of CPU time")
            for name, cpu_s in sorted(times.items(), key=lambda one: -one[1])[:SHOWN]:
                terminalreporter.write_line(f"{cpu_s:7.1f} s  {name}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("orch").addoption(
        "--cpu-times", type=Path, metavar="FILE", help="append each test's CPU time to FILE, and print the largest"
    )


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("cpu_times")
    if path or config.getoption("results", None):
        config.pluginmanager.register(Meter())
    if path and not hasattr(config, "workerinput"):  # xdist's workers send their reports to the first process
        config.pluginmanager.register(Profile(path.absolute()))


def _open_task_clock() -> int:
    """Return the descriptor of a task clock that new threads and processes inherit, or -1 (see perf_event_open(2))."""
    if (number := PERF_EVENT_OPEN.get(platform.machine())) is None:
        return -1
    software, task_clock, size, close_on_exec = 1, 1, 64, 8
    inherit, exclude_kernel = 1 << 1, 1 << 5  # users may only open the latter kind; this clock ignores the flag
    attributes = struct.pack("IIQ24xQ16x", software, size, task_clock, inherit | exclude_kernel)
    this_process, any_cpu, no_group = 0, -1, -1
    arguments = map(ctypes.c_long, (this_process, any_cpu, no_group, close_on_exec))
    return int(ctypes.CDLL(None).syscall(number, attributes, *arguments))
