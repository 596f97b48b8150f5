"""Tests that torchrun's log folder does not grow with restarts, unless the user has named it."""

from types import SimpleNamespace

import pytest

from orch_torchrun.agent.log_files import ATTEMPTS_KEPT, ERROR_FILE, LogFolder


@pytest.mark.parametrize(("log_dir", "kept"), [("", ATTEMPTS_KEPT), ("mine", 20)])
def test_old_attempts_lose_their_error_files_only_in_the_jobs_folder_and_never_output(tmp_path, log_dir, kept):
    logs = LogFolder(SimpleNamespace(log_dir=log_dir and str(tmp_path / log_dir), run_id="r"), tmp_path)
    (logs.create(1, 0) / "stdout.log").write_text("hello")
    for generation in range(1, 21):
        for local_rank in (0, 1):
            (logs.create(generation, local_rank) / ERROR_FILE).write_text("{}")
    assert len([*tmp_path.glob(f"*/*/attempt_*/*/{ERROR_FILE}")]) == 2 * kept
    assert len([*tmp_path.glob("*/*/attempt_*")]) == min(kept + 1, 20)
    assert [path.read_text() for path in tmp_path.rglob("stdout.log")] == ["hello"]
