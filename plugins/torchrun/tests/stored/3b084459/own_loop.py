"""A loop of 12 steps that saves itself when orch asks.

Commit 3b084459 wrote `own_loop/` beside this script with ``orch torchrun --job old own_loop.py``, which got SIGTERM
while it paused. `result.json` there is from an undisturbed run.
"""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

from orch_torchrun.saving import saved, should_save

dist.init_process_group("gloo")
torch.manual_seed(0)
model, batches = torch.nn.Linear(4, 1), torch.randn(12, 8, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
start = 0
if Path("own.pt").exists():
    start, weights = torch.load("own.pt")
    model.load_state_dict(weights)

for step, batch in enumerate(batches[start:], start + 1):
    optimizer.zero_grad()
    (model(batch) - batch[:, :1]).square().mean().backward()
    optimizer.step()
    print("step", step, flush=True)
    while step == 5 and Path("pause").exists():
        time.sleep(0.1)
    if should_save():
        torch.save((step, model.state_dict()), "own.pt")
        saved()

Path("result.json").write_text(json.dumps(model.weight.flatten().tolist()), encoding="utf-8")
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
