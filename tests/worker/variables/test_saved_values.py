"""Tests that a backup tells a changed collection from an untouched one."""

import pytest

from orch_runtime.worker.variables.object_changes import Saved, Snapshot
from orch_runtime.worker.variables.script_variables import ScriptObjects


def shrunk():
    """Return a set whose table is larger than that of its copy, so that the two iterate in different orders."""
    numbers = set(range(100))
    for number in set(range(100)) - {1, 33, 64}:
        numbers.remove(number)
    assert [*numbers] != [*set([*numbers])]  # noqa: C405 - a set that is built anew
    return numbers


@pytest.mark.parametrize(
    "make", [shrunk, lambda: frozenset(shrunk()), lambda: {"labels": shrunk()}, lambda: [(shrunk(),)]]
)
def test_an_untouched_set_is_intact_whatever_its_order(make):
    assert Saved(make(), 0).is_intact


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ({1, 2}, lambda value: value.symmetric_difference_update({2, 3})),
        ({"a": 1}, lambda value: value.update(b=value.pop("a"))),
    ],
    ids=["set", "key"],
)
def test_a_change_that_keeps_the_length_is_found_and_undone(value, change):
    changed = value.copy()
    saved = Saved(changed, 0)
    change(changed)
    assert not saved.is_intact
    saved.restore()
    assert (changed, saved.is_intact) == (value, True)


def test_objects_that_were_appended_to_a_list_can_be_removed_and_put_back():
    first, second = object(), object()
    objects = ScriptObjects({"script": {"kept": (kept := [first])}})
    before = Snapshot(objects)
    kept.append(second)
    after = Snapshot(objects)
    before.restore(before.changes())
    assert kept == [first]
    after.restore(after.changes())
    assert kept == [first, second]
