"""A table that trains for 14 steps, few rows at a time, and a frozen one. `own.py` says how the stored job was run."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn

import orch_core as orch
from orch_sync_paramserver import Embedding

if "SMALL_BASES" in os.environ:  # otherwise only tables of several megabytes get checkpoints of format 5
    from orch_runtime.worker.state import changed_rows

    changed_rows.SMALLEST_BASE = 1

run = orch.init()
table = Embedding(640, 2, optimizer="adagrad", init=0.1)
frozen = Embedding(16, 2, optimizer="sgd", init=0.1).requires_grad_(False)
model = nn.ModuleDict({"table": table, "frozen": frozen, "head": nn.Linear(2, 1)})
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.prepare(model, optimizer)
for step in run.steps(14, micro_batches=2):
    for _ in step:
        ids = torch.randint(640, (4,))
        loss = (model["head"](table(ids) + frozen(ids % 16)) - 1).square().mean()
        run.log(loss=loss)
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(float(os.environ.get("SLOW", "0")))
    if run.step + 1 == int(os.environ.get("STOP_AT", "0")):
        run.stop()
with torch.no_grad():
    sums = table(torch.arange(640)).view(16, -1).sum(dim=1)
if run.is_main:
    Path("result.json").write_text(json.dumps({"rows": sums.tolist(), "head": model["head"].weight[0].tolist()}))
