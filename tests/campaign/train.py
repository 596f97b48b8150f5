"""The campaign's training script for `orch run`: ``train.py CONTROL PACE_S [sharded]``.

CONTROL is a folder that no fault touches. The script appends each step to the file `steps` there, and ends after the
number of steps in the file `last`.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch

control, pace_s = Path(sys.argv[1]), float(sys.argv[2])
worker = os.environ.get("ORCH_WORKER")
run = orch.init()
points = torch.randn(600, 16)
data = TensorDataset(points, (points.prod(1) > 0).long())
model = nn.Sequential(nn.Linear(16, 128), nn.GELU(), nn.Dropout(0.2), nn.Linear(128, 2))
if "sharded" in sys.argv[3:]:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=run.mesh()["dp"])
optimizer = torch.optim.AdamW(model.parameters())
run.prepare(model, optimizer)
with (control / "steps").open("a", buffering=1) as steps:
    for _ in run.epochs(1_000_000):
        for batch in run.batches(data, batch_size=24):
            for x, y in batch:
                loss = nn.functional.cross_entropy(model(x), y)
                run.log(loss=loss)
                loss.backward()
                time.sleep(pace_s)
            optimizer.step()
            optimizer.zero_grad()
            if pace_s:
                steps.write(f"{time.time()} {run.step} {os.uname().nodename} {os.getpid()} {worker}\n")
            if run.step + 1 >= int((control / "last").read_text()):
                run.stop()
