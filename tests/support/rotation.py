"""A pytest plugin that runs only a sixth of the rotating system tests (``--rotation K``), so that CI stays short.

A system test rotates if it is `live` or `slow`, and has none of the marks `ALWAYS_MARKS`. Tests rotate by file, because
the tests of a file often share a job. The rotations are balanced by the CPU times in `COSTS` (`make rotation-costs`).
`rotation_choice.py` decides which one a commit gets.
"""

import json
import zlib
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from tests.support import cpu_time
from tests.support.rotation_choice import ROTATIONS, changed_files
from tests.support.tiers import SYSTEM, file_of, keep_only, marks_of, tier_of

COSTS = Path(".ci/rotation_costs.json")
#: The CPU time that changed files of other rotations may add, so that a change of all tests cannot exceed CI's limit.
CHANGED_BUDGET_S = 150
ROTATING_MARKS = frozenset({"live", "slow"})
ALWAYS_MARKS = frozenset({"proves", "always"})


class Assignment:
    """An assignment of test files to rotations that makes the rotations about equally expensive."""

    def __init__(self, costs_s: Mapping[str, float]) -> None:
        self.totals_s = dict.fromkeys(ROTATIONS, 0.0)
        self._costs_s = costs_s
        self._rotations: dict[str, int] = {}
        for file in sorted(costs_s, key=lambda file: (-costs_s[file], file)):
            cheapest = min(ROTATIONS, key=self.totals_s.__getitem__)
            self._rotations[file] = cheapest
            self.totals_s[cheapest] += costs_s[file]

    def rotation_of(self, file: str) -> int:
        """Return the rotation that runs `file`. A file whose cost is not recorded yet is placed by its name."""
        by_name = ROTATIONS[zlib.crc32(file.encode()) % len(ROTATIONS)]
        return self._rotations.get(file, by_name)

    def affordable(self, changed: Collection[str], rotation: int) -> set[str]:
        """Return the `changed` files of other rotations that fit into the budget: new ones, and then the cheapest."""
        others = [(self._costs_s.get(file, 0), file) for file in changed if self.rotation_of(file) != rotation]
        chosen = set()
        total_s = 0.0
        for cost_s, file in sorted(others):
            total_s += cost_s
            if total_s <= CHANGED_BUDGET_S:
                chosen.add(file)
        return chosen


def rotates(marks: Collection[str]) -> bool:
    """Return whether a test with these marks is in only one of the rotations."""
    return tier_of(marks) == SYSTEM and not ROTATING_MARKS.isdisjoint(marks) and ALWAYS_MARKS.isdisjoint(marks)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("orch")
    group.addoption("--rotation", type=int, choices=ROTATIONS, help="run only this sixth of the rotating tests")
    group.addoption(
        "--changed-since", metavar="COMMIT", help="with --rotation: also run the test files that differ from COMMIT"
    )
    group.addoption("--balance-rotations", type=Path, metavar="FILE", help=f"update {COSTS} from a file of --cpu-times")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    rotation = config.getoption("rotation")
    if rotation is None:
        return
    assignment = Assignment(json.loads((config.rootpath / COSTS).read_text()))
    since = config.getoption("changed_since")
    try:
        changed = changed_files(config.rootpath, since) if since else set()
    except LookupError as error:
        raise pytest.UsageError(str(error)) from error
    added = assignment.affordable(changed, rotation)

    def is_wanted(item: pytest.Item) -> bool:
        file = file_of(item)
        return not rotates(marks_of(item)) or file in added or assignment.rotation_of(file) == rotation

    keep_only(config, items, is_wanted)


def pytest_collection_finish(session: pytest.Session) -> None:
    times = session.config.getoption("balance_rotations")
    if times and not session.testsfailed:
        _update_costs(session, times)


def _update_costs(session: pytest.Session, times: Path) -> None:
    """Store the CPU time of each file's rotating tests. A file that `times` does not cover keeps its earlier cost."""
    if not times.is_file():
        raise pytest.UsageError(f"{times} does not exist: run `make test-system` first")
    rows = map(json.loads, times.read_text().splitlines())
    test_costs_s = {row["test"]: row[cpu_time.PROPERTY] for row in rows}
    tests_by_file = defaultdict(list)
    for item in session.items:
        if rotates(marks_of(item)):
            tests_by_file[file_of(item)].append(item.nodeid)

    path = session.config.rootpath / COSTS
    earlier_s = json.loads(path.read_text())
    costs_s = {}
    for file, tests in sorted(tests_by_file.items()):
        if all(test in test_costs_s for test in tests):
            costs_s[file] = round(sum(test_costs_s[test] for test in tests))
        elif file in earlier_s:
            costs_s[file] = earlier_s[file]
    path.write_text(json.dumps(costs_s, indent=1) + "\n")
    print(f"CPU seconds of the rotating tests: {json.dumps(Assignment(costs_s).totals_s)}")
