"""Tests that a table of the script's variables shows every change, although it reuses parts of the previous table."""

from types import SimpleNamespace

import pytest
import torch

from orch_adapters.object_changes import APPEND, BIND, OVERWRITE, REMOVE, Snapshot
from orch_adapters.script_variables import ScriptObjects


def rename(settings):
    settings.other = vars(settings).pop("rate")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda settings: None, {}),
        (lambda settings: setattr(settings, "rate", 0.25), {"rate": BIND}),
        (lambda settings: setattr(settings, "rate", [0.5]), {"rate": BIND}),
        (lambda settings: setattr(settings, "seen", 3), {"seen": BIND}),
        (lambda settings: setattr(settings, "new", None), {"new": BIND}),
        (lambda settings: settings.seen.append(1), {"seen": APPEND}),
        (lambda settings: settings.total.add_(1), {"total": OVERWRITE}),
        (rename, {"rate": REMOVE, "other": BIND}),
    ],
)
def test_a_change_of_an_attribute_is_found_and_undone_every_time(change, expected):
    settings = SimpleNamespace(seen=[], total=torch.zeros(()), rate=0.5)
    objects = ScriptObjects({"script": {"settings": settings}})
    for _ in range(3):
        before = Snapshot(objects)
        change(settings)
        changes = before.changes()
        assert {path[-1]: operation for path, (operation, _) in changes.items()} == expected
        before.restore(changes)
        assert vars(settings) == {"seen": [], "total": 0, "rate": 0.5}


def test_an_attribute_that_is_ignored_later_leaves_the_table():
    objects, path = ScriptObjects({"script": {"settings": SimpleNamespace(rate=0.5)}}), ("script", "settings", "rate")
    assert path in objects.table().entries
    objects.extend({}, [path], (), ())
    assert path not in objects.table().entries
