"""Tests that a table of the script's variables shows every change, although it reuses parts of the previous table."""

from types import SimpleNamespace

import pytest
import torch

from orch_runtime.worker.variables.object_changes import APPEND, BIND, OVERWRITE, REMOVE, Snapshot, apply
from orch_runtime.worker.variables.script_variables import ScriptObjects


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
def test_snapshots_of_script_variables_detect_and_undo_an_attribute_change_several_times_in_a_row(change, expected):
    settings = SimpleNamespace(seen=[], total=torch.zeros(()), rate=0.5)
    objects = ScriptObjects({"script": {"settings": settings}})
    for _ in range(3):
        before = Snapshot(objects)
        change(settings)
        changes = before.changes()
        assert {path[-1]: operation for path, (operation, _) in changes.items()} == expected
        before.restore(changes)
        assert vars(settings) == {"seen": [], "total": 0, "rate": 0.5}


@pytest.mark.parametrize(("package", "base"), [("installed", "torch"), ("another", "torchmetrics")])
def test_a_snapshot_detects_attribute_changes_in_layers_and_metrics_from_installed_packages(package, base):
    def subclass(parent, module):
        return type("Part", (parent,), {"__module__": module})

    model = subclass(torch.nn.Module, "installed")()
    model.part = subclass(subclass(torch.nn.Module, base), package)()
    model.part.total, objects = torch.zeros(()), ScriptObjects({})
    objects.extend({"": {"self": model}}, (), [model], model.modules())
    before = Snapshot(objects)
    model.part.total += 1
    assert [*before.changes()] == [("", "self", "part", "total")]


class Meter:
    __module__ = "__main__"
    __slots__ = ("best", "count", "seen")


class LabelledMeter(Meter):
    __module__ = "__main__"


@pytest.mark.parametrize("kind", [Meter, LabelledMeter])
def test_changes_to_an_object_with_slots_can_be_detected_undone_and_reapplied(kind):
    meter = kind()
    meter.count, meter.seen = 0, []
    objects = ScriptObjects({"script": {"meter": meter}})
    before = Snapshot(objects)
    meter.count, meter.best = 1, 0.5
    meter.seen.append(7)
    changes = before.changes()
    before.restore(changes)
    assert (meter.count, meter.seen, hasattr(meter, "best")) == (0, [], False)
    assert apply(objects.table(), changes) == []
    assert (meter.count, meter.seen, meter.best) == (1, [7], 0.5)


@pytest.mark.parametrize(
    "change",
    [
        lambda tensor, other: tensor.data.add_(1),
        lambda tensor, other: tensor.numpy().__setitem__(1, 3.0),
        lambda tensor, other: setattr(tensor, "data", other),
        lambda tensor, other: setattr(tensor, "data", other[:2]),
    ],
)
def test_a_snapshot_detects_and_undoes_tensor_writes_that_bypass_the_version_counter(change):
    tensor, other = torch.zeros(3), torch.ones(3)
    before = Snapshot(ScriptObjects({"script": {"mean": tensor}}))
    change(tensor, other)
    written = tensor.tolist()
    changes = before.changes()
    before.restore(changes)
    assert [(operation, value.tolist()) for operation, value in changes.values()] == [(OVERWRITE, written)]
    assert (tensor.tolist(), other.tolist()) == ([0, 0, 0], [1, 1, 1])


def test_a_snapshot_detects_a_write_through_tensor_data_even_if_the_tensor_is_too_large_to_copy():
    tensor = torch.zeros(1000, 600, dtype=torch.bfloat16).t()
    before = Snapshot(ScriptObjects({"script": {"mean": tensor}}))
    assert before.changes() == {}
    tensor.data.add_(1)
    assert [*before.changes()] == [("script", "mean")]


@pytest.mark.parametrize(
    "tensor",
    [
        torch.tensor(float("nan")),
        torch.zeros(0),
        torch.ones(2, dtype=torch.complex128),
        torch.ones(2, dtype=torch.complex64).conj(),
        torch.ones(1, dtype=torch.bool).expand(2_000_000),
        torch.eye(2).to_sparse(),
        torch.nn.Parameter(torch.ones(2)),
    ],
)
def test_a_snapshot_reports_no_change_for_an_unmodified_tensor_of_any_kind(tensor):
    assert Snapshot(ScriptObjects({"script": {"value": tensor}})).changes() == {}


def test_an_attribute_disappears_from_the_listing_of_script_variables_once_it_is_marked_as_ignored():
    objects, path = ScriptObjects({"script": {"settings": SimpleNamespace(rate=0.5)}}), ("script", "settings", "rate")
    assert path in objects.table().entries
    objects.extend({}, [path], (), ())
    assert path not in objects.table().entries
