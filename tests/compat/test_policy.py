"""The policy for versions, its checks of Python and PyTorch, and its table in the manual."""

import re
from pathlib import Path

import pytest
import torch

from orch_core.contracts.errors import ConfigurationError
from orch_runtime import tested_versions
from orch_runtime.cli.doctor import host_checks
from orch_runtime.tested_versions import TESTED, Needs, admit, is_tested
from orch_runtime.worker.internals import frame_variables, loop_exit, version_checks
from tests.compat.cells import CELLS

MANUAL = (Path(__file__).parents[2] / "docs/reference/versions.md").read_text()


@pytest.mark.parametrize("version", ["2.9.0", "2.13.0+cpu", "2.16.9", "2.9.1.post106"])
def test_a_pytorch_release_within_the_supported_range_counts_as_tested(version):
    assert is_tested("torch", version)


@pytest.mark.parametrize("version", ["2.8.1", "2.99.0", "3.0.0", "2.10.0a0+nv25.06", "2.9.0.dev1+cu130", "unknown"])
def test_pytorch_development_builds_and_releases_outside_the_supported_range_count_as_untested(version):
    assert not is_tested("torch", version)


def test_the_behaviour_of_a_library_is_checked_only_if_orch_was_not_tested_with_its_version():
    needs = Needs(behaviour=lambda: ["a thing"])
    assert admit("torch", "2.9.0", needs) == ""
    with pytest.raises(ConfigurationError, match=r'2.99.0 lacks what orch needs: a thing\. .* "torch>=2.9,<2.17"$'):
        admit("torch", "2.99.0", needs)


def test_checking_untested_pytorch_and_python_versions_leaves_the_rng_state_and_autograd_unchanged(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.99.0")
    monkeypatch.setattr("platform.python_version", lambda: "3.99.0")
    before = torch.get_rng_state(), torch.autograd.backward
    assert [re.search(r"not with (\S+)\.", one)[1] for one in version_checks.check_versions()] == ["3.99.0", "2.99.0"]
    assert torch.equal(torch.get_rng_state(), before[0])
    assert torch.autograd.backward is before[1]


def test_a_pytorch_that_lacks_a_required_function_is_refused_even_if_its_version_is_supported(monkeypatch):
    monkeypatch.delattr(torch._C, "_current_graph_task_id")
    with pytest.raises(ConfigurationError, match=r"lacks what orch needs: torch\._C\._current_graph_task_id\."):
        version_checks.check_versions()


@pytest.mark.parametrize(
    ("owner", "name", "text"),
    [
        (frame_variables, "assign", "a running function's variables"),
        (frame_variables, "shift_count", "the count of an enumerate"),
        (loop_exit, "is_breaking", "`break` from an exception"),
        (torch._C, "_storage_Use_Count", "a use count of storages"),
        (torch.Tensor, "backward", "calls torch.autograd.backward"),
    ],
)
def test_the_version_check_detects_an_internal_python_or_pytorch_function_that_no_longer_works(
    monkeypatch, owner, name, text
):
    monkeypatch.setattr(owner, name, lambda *_: 0)
    lacking = [*version_checks.PYTHON.behaviour(), *version_checks.TORCH.behaviour()]
    assert [text in one for one in lacking] == [True]


def test_orch_doctor_warns_of_untested_versions(monkeypatch):
    monkeypatch.setattr("platform.python_version", lambda: "3.99.0")
    levels = {finding.facts["library"]: finding.level for finding in host_checks.libraries()}
    assert (levels["python"], levels["transformers"]) == ("warning", "ok")


@pytest.mark.parametrize("library", TESTED)
def test_the_manual_shows_a_passed_test_for_each_librarys_oldest_and_newest_supported_version(library):
    rows = [re.search(rf"(?m)^\| {re.escape(cell.name)} \|.*\| passed.*", MANUAL)[0] for cell in CELLS]
    passed = {(int(major), int(minor)) for major, minor in re.findall(rf"\b{library} (\d+)\.(\d+)", "".join(rows))}
    assert {*TESTED[library]} <= passed
    assert f"| {library} | {tested_versions.tested_range(library)} |" in MANUAL
