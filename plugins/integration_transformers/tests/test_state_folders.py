"""Tests that a job replaces only its own folders of `Accelerator.save_state`."""

import pytest

from orch_integration_transformers import state_folders

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("writer", ["mine", "other", None])
def test_only_a_folder_with_the_jobs_marker_is_deleted(tmp_path, writer):
    (folder := tmp_path / "checkpoint_0").mkdir()
    assert not state_folders.is_foreign(folder, "mine"), "a writer may die before it marks the folder"
    if writer:
        state_folders.mark(folder, writer)
    (folder / "model.safetensors").touch()
    state_folders.delete_own(folder, "mine")
    assert folder.exists() == state_folders.is_foreign(folder, "mine") == (writer != "mine")
