"""A pytest plugin that lets a long run continue after an interruption.

With ``--results FILE`` each test's outcome, duration and CPU time are appended to the file as a line of JSON, and tests
that the file lists as passed are not run again. Failed and skipped tests are.
"""

import json
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.tiers import keep_only


class Results:
    """The hooks that read and write one file of results."""

    def __init__(self, path: Path, *, writes: bool) -> None:
        self._path, self._writes = path, writes
        self._passed = passed_tests(path)
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_report_header(self) -> str:
        return f"results: {len(self._passed)} tests have passed before and are left out; delete {self._path} to run all"

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        keep_only(config, items, lambda item: item.nodeid not in self._passed)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test after its teardown, which can still fail it."""
        if not self._writes:
            return
        self._reports[report.nodeid].append(report)
        if report.when != "teardown":
            return
        reports = self._reports.pop(report.nodeid)
        worst = max(reports, key=lambda one: (one.failed, one.skipped))
        seconds = round(sum(one.duration for one in reports), 3)
        row = {"test": report.nodeid, "outcome": worst.outcome, "seconds": seconds, "details": worst.longreprtext}
        row |= report.user_properties
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(json.dumps(row) + "\n")


def passed_tests(path: Path) -> set[str]:
    """Return the ids of the tests whose last outcome in the file is "passed"."""
    outcomes = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        try:
            row = json.loads(line)
        except ValueError:  # the run was killed while it wrote this line
            continue
        outcomes[row["test"]] = row["outcome"]
    return {test for test, outcome in outcomes.items() if outcome == "passed"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("orch").addoption(
        "--results", type=Path, metavar="FILE", help="record outcomes in FILE, and leave out the tests that have passed"
    )


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("results"):
        is_xdist_worker = hasattr(config, "workerinput")
        config.pluginmanager.register(Results(path.absolute(), writes=not is_xdist_worker))
