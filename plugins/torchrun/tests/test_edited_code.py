"""A test of `orch torchrun` with files that are edited before the ranks restart."""

import pytest

from tests.support.edited_project import EDIT, write_project
from torchrun_jobs import OURS, run, summary

SCRIPT = f"""
import torch
import beside
{EDIT}
print("loss", beside.loss(torch.tensor(3.0)).item(), flush=True)
edit_and_die(True)
"""


@pytest.mark.live
def test_restarted_ranks_run_the_code_with_which_the_job_started(tmp_path):
    write_project(tmp_path, SCRIPT)
    code, output = run(OURS, tmp_path, "--max-restarts", "1", "train.py", EDITS="1")
    assert code == 0, output
    assert (output.count("loss 9.0"), output.count("changed on the disk")) == (2, 1)
    assert (tmp_path / ".orch" / summary(tmp_path)["job"] / "code" / f"{summary(tmp_path)['code']}.zip").exists()
