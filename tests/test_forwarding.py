"""Names that have moved to other distributions stay importable from `orch_core`."""

import importlib
import sys

import pytest

import orch_core
from orch_core.forwarding import FORWARDED

MODULES = {
    **{name: f"orch_runtime.{name}" for name in ("curves.file_format", "curves.reader", "host_summary")},
    **{f"testing.{name}": f"orch_testing.{name}" for name in ("checkpoint", "consensus", "live", "sync")},
}


@pytest.mark.parametrize("name", MODULES)
def test_a_moved_module_has_the_same_public_objects_under_its_old_and_new_name(name):
    old = vars(importlib.import_module(f"orch_core.{name}"))
    new = vars(importlib.import_module(MODULES[name]))
    assert [key for key in new if not key.startswith("_") and old[key] is not new[key]] == []


@pytest.mark.parametrize("name", FORWARDED)
def test_a_name_moved_out_of_the_core_is_the_same_object_at_its_old_and_new_location(name):
    assert getattr(orch_core, name) is getattr(importlib.import_module(FORWARDED[name]), name)


def test_unknown_attributes_and_modules_of_the_core_raise_the_usual_errors():
    assert not hasattr(orch_core, "unknown")
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'orch_core\.testing\.unknown'"):
        importlib.import_module("orch_core.testing.unknown")


def test_a_missing_distribution_is_reported_with_the_command_that_installs_it(monkeypatch):
    for name in [name for name in sys.modules if name.startswith(("orch_testing", "orch_core.testing"))]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(sys, "path", [folder for folder in sys.path if not folder.endswith("plugins/testing")])
    with pytest.raises(ModuleNotFoundError, match=r"orch_testing is not installed: run pip install .*\[testing\]"):
        importlib.import_module("orch_core.testing.sync")
