"""Jobs that an earlier release has saved and ended continue in this version. Each script says how it was run.

Each job's token and TLS credentials were replaced after it had ended, and its coordinator's folder was left out.
"""

import re
import shutil
from pathlib import Path

import pytest

from saved_jobs import result_in, variables_for
from torchrun_jobs import OURS, PATIENCE_S, run, summary

STORED = Path(__file__).with_name("stored")
AUTOSAVE = ("--nproc-per-node=2", "--autosave=saves")

pytestmark = [pytest.mark.live, pytest.mark.timeout(2 * PATIENCE_S), pytest.mark.always]


@pytest.mark.parametrize(
    ("release", "name", "flags"),
    [("3b084459", "own_loop", ()), ("3b084459", "trainer", AUTOSAVE), ("1e3692a1", "sharded", AUTOSAVE)],
    ids=["own", "trainer", "sharded"],
)
def test_a_saved_job_continues_after_its_save_and_ends_like_an_undisturbed_one(tmp_path, release, name, flags):
    stored = STORED / release / name
    shutil.copytree(stored, tmp_path, ignore=shutil.ignore_patterns("result.json"), dirs_exist_ok=True)
    (tmp_path / "home").rename(tmp_path / ".orch")  # git ignores folders with that name
    shutil.copy(stored.with_suffix(".py"), tmp_path)
    code, output = run(OURS, tmp_path, "--job=old", *flags, f"{name}.py", **variables_for())
    assert code == 0, output[-5000:]
    assert {*map(int, re.findall(r"\| step (\d+)$", output, re.MULTILINE))} == {*range(6, 13)}
    assert result_in(tmp_path) == pytest.approx(result_in(stored), abs=1e-5)  # another CPU may round otherwise
    history = summary(tmp_path)["history"]
    assert (history["runs"], history["lost_steps"], summary(tmp_path)["warnings"]) == (2, 0, [])
