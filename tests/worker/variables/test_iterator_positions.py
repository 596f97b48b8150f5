"""Tests of the marks that show whether a script's iterator has advanced."""

import itertools

import pytest
from torch.utils.data import DataLoader

from orch_runtime.worker.variables.iterator_positions import advanced, idle_iterators
from orch_runtime.worker.variables.script_variables import ScriptObjects


def for_ever(source):
    while True:
        yield from source


@pytest.mark.parametrize(
    "make",
    [
        lambda: iter(DataLoader(range(9))),
        lambda: for_ever(DataLoader(range(9))),
        lambda: for_ever([0.5] * 9),
        lambda: itertools.cycle(DataLoader(range(9))),
        lambda: zip(itertools.repeat(0), iter("abcdef"), strict=False),
        itertools.count,
    ],
)
def test_only_an_iterator_that_was_read_is_reported_as_advanced(make):
    table = ScriptObjects({"main": {"streams": {"read": (read := make()), "unread": make()}}}).table()
    for _ in range(3):
        marks = idle_iterators(table)
        next(read)
        assert advanced(table, marks) == [("main", "streams", ("read",))]


def test_recording_iterator_positions_skips_a_generator_that_is_currently_executing():
    def loader():
        yield idle_iterators(ScriptObjects({"main": {"numbered": numbered, "other": iter([1])}}).table())

    numbered = enumerate(zip(loader(), [1], strict=True))
    assert [*next(numbered)[1][0]] == [("main", "other")]
