"""A test of `orch run --on ssh:...` with files that are edited before a worker is replaced."""

import json

import pytest

from orch_testing.live import run_plain
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support.edited_project import SCRIPT, write_project
from tests.support.launched import JOB, ORCH, Launched

pytestmark = [
    pytest.mark.live,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


def test_a_replacement_on_another_host_runs_the_code_with_which_the_job_started(tmp_path):
    project = tmp_path / "project"
    expected = run_plain(tmp_path, write_project(project), shards=2).summary["weights_sha256"]
    with Hosts("ab") as hosts, Launched(hosts["a"], project) as job:
        write_project(project, f"import os; os.environ['EDITS'] = '1'\n{SCRIPT}")
        words = [*ORCH, "run", "--job", JOB, "--on", f"ssh:{hosts['b'].address}", "--summary", "summary.json"]
        for name, value in start_servers([hosts["b"]], tmp_path).items():
            words += ["--on-opt", f"{name}={value}"]
        job.run(*words, "--workers", "1", "--seed", "7", "--shards", "2", "--checkpoint-every", "5", "train.py")
    summary = json.loads((project / "summary.json").read_text())
    assert (summary["weights_sha256"], summary["restarts"]) == (expected, 1)
