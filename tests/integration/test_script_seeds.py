"""A script's own seeds in real jobs."""

import pytest

from orch_testing.live import run_job, run_plain

pytestmark = pytest.mark.live

SCRIPT = """
import os, random

import numpy as np
import torch

import orch_core as orch

random.seed(3)
torch.manual_seed(4)
run = orch.init()
data = torch.randn(24, 4)
model = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.prepare(model, optimizer)
is_first_main = os.environ.get("ORCH_WORKER", "w0.1") == "w0.1"
np.random.seed(5 if is_first_main else os.getpid())

for epoch in run.epochs(2):
    for x in run.loader(data, batch_size=8, shuffle=True):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    if run.is_main:
        with open("epochs.txt", "a") as file:  # so the job waits for the main worker's replacement
            print(epoch, file=file)
"""


def test_all_workers_and_replacements_train_with_the_seeds_of_the_first_main_worker(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    ended = run_job(tmp_path / "job", script, workers=2, env={"ORCH_FAILPOINTS": "barrier-sent:1:kill@w0.1"})
    assert ended.code == 0, ended.output[-4000:]
    assert "w0.1 was killed" in ended.output
    assert any("w0.2" in view["members"] for view in ended.summary["views"])
    assert ended.summary["weights_sha256"] == run_plain(tmp_path / "plain", script).summary["weights_sha256"]
