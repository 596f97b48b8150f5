"""Tests that importing torch ahead of a script does not change what the script does."""

import json
import os
import subprocess

import pytest

from orch_torchrun import preloading
from torchrun_jobs import OURS, PATIENCE_S, summary

SETS = "import os\nos.environ['{}'] = '2'\n"
PROBE = """
import json, sys
import settings, statistics
import torch
weight = torch.zeros(1, requires_grad=True)
torch.optim.SGD([weight]).step()
facts = [torch._dynamo.config.disable, statistics.OWN, sys.stdin.read(), sys.argv[1:]]
open("facts.json", "w").write(json.dumps(facts))
"""


@pytest.mark.parametrize(
    ("script", "module", "is_cold"),
    [
        ("import torch\nimport mine", "", False),
        ("import torch\n" + SETS.format("MASTER_PORT"), "", False),
        ("import torch\nimport mine", SETS.format("PYTHONHASHSEED"), False),
        (SETS.format("ANYTHING") + "import torch", "", True),
        ("import torch\n" + SETS.format("TORCHDYNAMO_DISABLE"), "", True),
        ("from mine import x\nimport torch", SETS.format("OMP_NUM_THREADS"), True),
    ],
)
def test_a_script_that_sets_what_torch_reads_at_import_is_not_forked(tmp_path, script, module, is_cold):
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "mine.py").write_text(module)
    assert bool(preloading.why_not(tmp_path / "train.py", tmp_path)) == is_cold


def test_a_variable_that_was_set_too_late_is_named(monkeypatch, capsys):
    at_start = dict(os.environ)
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "late")
    preloading.warn_of_late_variables(at_start)
    assert not capsys.readouterr().err
    monkeypatch.setenv("MKL_NUM_THREADS", "late")
    preloading.warn_of_late_variables(at_start)
    assert "has set MKL_NUM_THREADS, but" in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.cold
@pytest.mark.timeout(2 * PATIENCE_S)
@pytest.mark.parametrize("disables", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_a_module_gets_its_own_imports_variables_and_stdin_and_its_steps_are_counted(tmp_path, disables):
    (tmp_path / "probe.py").write_text(PROBE)
    (tmp_path / "settings.py").write_text("import os\nos.environ['TORCH_COMPILE_DISABLE'] = '1'" if disables else "")
    (tmp_path / "statistics.py").write_text("OWN = 'own'")
    env = {**os.environ, "ORCH_HOME": str(tmp_path / ".orch")}
    command = [OURS[0], "-P", *OURS[1:], "-m", "probe", "x"]  # like `orch`, which does not import from this folder
    subprocess.run(command, cwd=tmp_path, env=env, input=b"data", timeout=PATIENCE_S, check=True)
    assert json.loads((tmp_path / "facts.json").read_text()) == [disables, "own", "data", ["x"]]
    assert summary(tmp_path)["steps"] == 1
