"""`--pin` decides which edited files a new process reads from the disk."""

import os
import subprocess
import sys

import pytest

from orch_testing.live import HANG_S

pytestmark = pytest.mark.live

SCRIPT = """
import os, pathlib
import helper
pathlib.Path("seen").write_text(f"{helper.VERSION} {pathlib.Path('config.yaml').read_text().strip()}")
if os.path.exists("edit"):
    os.system("rm edit; echo 'VERSION = 22' > helper.py; echo 22 > config.yaml")
    os.kill(os.getpid(), 9)
"""
TRAINING = """
import torch
import orch_core as orch
run, model = orch.init(), torch.nn.Linear(1, 1)
run.prepare(model, optimizer := torch.optim.SGD(model.parameters()))
for _ in run.epochs(1):
    for batch in run.loader(torch.ones(2, 1), batch_size=2):
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
"""


def seen_after_an_edit(folder, script, words):
    for name, text in {"train.py": script, "helper.py": "VERSION = 1", "config.yaml": "1", "edit": ""}.items():
        (folder / name).write_text(text)
    command, env = [sys.executable, "-m", "orch_core.cli.main", *words.split()], os.environ | {"ORCH_HOME": ".orch"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return (folder / "seen").read_text()


@pytest.mark.parametrize(("pin", "seen"), [("all", "1 1"), ("code", "1 22"), ("none", "22 22")])
def test_the_option_that_pins_file_contents_decides_which_edits_a_restarted_torchrun_worker_sees(tmp_path, pin, seen):
    assert seen_after_an_edit(tmp_path, SCRIPT, f"torchrun --max-restarts 1 --pin {pin} train.py") == seen


def test_a_resumed_job_keeps_its_setting_for_pinning_file_contents_unless_a_flag_overrides_it(tmp_path):
    (tmp_path / "orch.toml").write_text('[run]\npin = "none"\nworkers = 1\ncoordinators = 1')
    assert seen_after_an_edit(tmp_path, SCRIPT + TRAINING, "run train.py") == "22 22"
    (tmp_path / "orch.toml").unlink()
    assert seen_after_an_edit(tmp_path, SCRIPT + TRAINING, "resume") == "22 22"
    assert seen_after_an_edit(tmp_path, SCRIPT + TRAINING, "run --resume --pin code train.py") == "1 22"
