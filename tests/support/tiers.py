"""A pytest plugin that selects tests by tier (``--tier``) and divides them into parts (``--part``).

Every test is in exactly one tier, which follows from its marks. Without these options nothing is deselected, so any
test runs by its name.
"""

import argparse
import re
import zlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import pytest

QUICK, SYSTEM, THOROUGH = TIERS = ("quick", "system", "thorough")
SYSTEM_MARKS = frozenset({"live", "slow"})

_MARK = re.compile(r"pytest\.mark\.(\w+)")
_MODULE_MARK = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(\w+)", re.MULTILINE)


def marks_of(item: pytest.Item) -> set[str]:
    """Return the names of a test's marks, including those of its module."""
    return {mark.name for mark in item.iter_markers()}


def file_of(item: pytest.Item) -> str:
    """Return the path of a test's file, relative to the repository."""
    return item.nodeid.partition("::")[0]


def tier_of(marks: Collection[str]) -> str:
    """Return the tier of a test that has the marks with these names."""
    if "thorough" in marks:
        return THOROUGH
    if "clock" in marks:  # the quick tests run in parallel
        return SYSTEM
    return QUICK if "smoke" in marks or SYSTEM_MARKS.isdisjoint(marks) else SYSTEM


def may_have_quick_tests(source: str) -> bool:
    """Return False if a test file's text shows that none of its tests is quick, so that it need not be imported."""
    return "smoke" in _MARK.findall(source) or tier_of(_MODULE_MARK.findall(source)) == QUICK


def thorough_except(cases: Iterable[object], in_ci: Collection[object]) -> list[object]:
    """Return `cases` for `parametrize`, with the mark `thorough` on those that are not `in_ci`.

    List `in_ci` by name and not by position, so that a new case does not change what CI runs. Raises ValueError if it
    names a case that does not exist.
    """
    cases = [*cases]
    if unknown := [case for case in in_ci if case not in cases]:
        raise ValueError(f"CI is meant to run cases that do not exist: {unknown}")
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=() if case in in_ci else pytest.mark.thorough
        )
        for case in cases
    ]


def keep_only(config: pytest.Config, items: list[pytest.Item], is_wanted: Callable[[pytest.Item], bool]) -> None:
    """Remove the unwanted tests from `items`, and report them as deselected."""
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("orch")
    group.addoption("--tier", action="append", choices=TIERS, help="run only this tier; may be repeated")
    group.addoption("--part", type=_part, metavar="K/N", help="run only the K-th of N parts of the test files")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files whose text shows that they have no selected test, because importing them takes seconds."""
    if not collection_path.match("test_*.py"):
        return None
    if config.getoption("markexpr") == "clock" and "clock" not in _MARK.findall(collection_path.read_text()):
        return True
    if config.getoption("tier") == [QUICK] and not may_have_quick_tests(collection_path.read_text()):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tiers := config.getoption("tier"):
        keep_only(config, items, lambda item: tier_of(marks_of(item)) in tiers)
    if part := config.getoption("part"):
        number, count = part
        keep_only(config, items, lambda item: zlib.crc32(file_of(item).encode()) % count == number - 1)


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no part: write 2/4 for the second of four")
    return int(found[1]), int(found[2])
