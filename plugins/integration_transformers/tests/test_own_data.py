"""A `_prepare_inputs` that converts batches trains, and one that makes data is refused with a command that works."""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import torch

from orch_integration_transformers import own_data
from tests.support.launched import ORCH

SCRIPT = str(Path(__file__).parent / "scripts" / "own_inputs.py")


class Prepares:
    def __init__(self, prepare):
        self.model, self.buffer, self.prepare = torch.nn.Sequential(torch.nn.Linear(2, 2)), [], prepare

    def _prepare_inputs(self, inputs):
        return {"x": self.prepare(self, inputs["x"])}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prepare", "evidence"),
    [
        (lambda self, x: x.double(), []),
        (lambda self, x: self.buffer.append(x.mean()) or x, []),
        (lambda self, x: self.model[0](x), ["runs the model"]),
        (lambda self, x: self.buffer.extend((x + 1).chunk(2)) or self.buffer.pop(), ["keeps batches in self.buffer"]),
    ],
)
def test_prepare_inputs_is_flagged_if_it_generates_or_buffers_data_but_not_if_it_only_converts(prepare, evidence):
    trainer, found = Prepares(prepare), []
    with own_data.watched(trainer, found.append):
        trainer._prepare_inputs({"x": torch.ones(4, 2)})
        trainer.model(torch.ones(2))
    assert found == evidence


def orch(folder, *words, code=0):
    variables = {**os.environ, "ORCH_HOME": str(folder / ".orch")}
    done = subprocess.run([*ORCH, *words], cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.live
@pytest.mark.always
def test_a_trainer_that_converts_its_batches_gets_the_weights_of_one_process(tmp_path):
    ours, alone = (
        json.loads(re.search(r"final weights (.*)", orch(tmp_path, *words, SCRIPT, "converts"))[1])
        for words in (["run", "--workers=2", "--coordinators=1"], ["torchrun"])
    )
    assert ours == pytest.approx(alone, abs=1e-5)


@pytest.mark.live
@pytest.mark.always
def test_a_trainer_that_reads_extra_data_is_refused_before_any_update_and_the_suggested_command_works(tmp_path):
    output = orch(tmp_path, "run", "--workers=2", "--coordinators=1", SCRIPT, "reads", code=2)
    assert "has updated" not in output
    command = re.findall(r"makes its own data.*unchanged: orch (.*)", output)[-1]
    assert orch(tmp_path, *shlex.split(command)).count("has updated") == 6  # the script is for one process
