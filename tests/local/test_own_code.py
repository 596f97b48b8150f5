"""Tests of which files count as orch's own."""

import pytest

from orch_runtime.local.own_code import PACKAGES, is_orch_file


@pytest.mark.parametrize("name", ["orch_core", "orch_runtime", "orch_adapters", "orch_testing"])
def test_files_of_every_orch_package_are_recognized_as_orch_code(name):
    assert is_orch_file(__import__(name).__file__)


@pytest.mark.parametrize("name", sorted(PACKAGES))
def test_a_script_in_a_folder_named_like_an_orch_package_counts_as_user_code(name):
    assert not is_orch_file(f"/home/me/{name}/train.py")
