"""Tests that `--restart-args` gives a restarted or resumed script the newest usable checkpoint of its own job."""

import os
import signal

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_testing.polling import wait_until
from orch_torchrun.restart_args import Search, filled, find, parse
from torchrun_jobs import ORCH, OURS, PATIENCE_S, SCRIPTS, Command, Here, run


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("--resume {newest:*/*}", ("--resume", "a b/1.pt")),
        ("'from={folder:a b/*}/x' ''", ("from=a b/x", "")),
        ("""--resume {if:*} '{"a": 1}' ${local_rank}""", ("--resume", '{"a": 1}', "${local_rank}")),
    ],
)
def test_placeholders_are_filled_within_their_arguments(text, words):
    assert filled(parse(text), "a b/1.pt") == words


@pytest.mark.parametrize("text", ["", "'a", "{newest:a b}", "{newest}", "{out/*}", "{if:a} {if:b}", "{if:s3://a}"])
def test_mistakes_are_refused_before_the_job_starts(text):
    with pytest.raises(ConfigurationError, match="--restart-args"):
        parse(text)


def test_folders_are_ordered_by_their_files_and_count_only_if_written_during_a_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, at in {"before": 5, "step-10": 15, "step-9": 15, "between": 25}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "weights").touch()
        os.utime(f"{name}/weights", (at, at))
    os.symlink("step-10", "last")
    found = find(Search("agent", 1, "*", 30, ((10, 20),)))
    assert ([match.path for match in found.matches], found.ignored) == (["step-10", "step-9"], "between")


@pytest.mark.live
@pytest.mark.timeout(2 * PATIENCE_S)
def test_all_ranks_get_the_newest_usable_path_after_a_kill_and_at_a_resume(tmp_path):
    words = "--nproc-per-node=2", "--restart-args='resume={newest:my out/*.pt}'", str(SCRIPTS / "resumes_by_flag.py")
    (tmp_path / "my out").mkdir()
    (tmp_path / "my out" / "99.pt").write_text("99")
    with Command(Here, tmp_path) as job:
        job.begin(*words)
        wait_until((tmp_path / "waits").exists)
        code, output = run(OURS, tmp_path, *words)
        assert (code, "also looks for my out/*.pt" in output) == (2, True), output
        os.kill(job.pid, signal.SIGTERM)
        assert job.end() == 130, job.output()
        assert "failed to start from my out/3.pt" in job.output()
    code, output = run(ORCH, tmp_path, "resume")
    assert code == 0, output
    assert run(OURS, tmp_path, "--max-restarts=0", *words)[0] == 1  # after a finished job it begins anew, and dies
    expected = ["", "my out/3.pt", "my out/2.pt", "my out/4.pt", ""]
    assert [(tmp_path / f"starts-{rank}").read_text().splitlines() for rank in (0, 1)] == [expected] * 2
