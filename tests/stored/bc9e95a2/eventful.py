"""A partly frozen model whose job is updated, and later fails because the workers' states differ.

`eventful` beside this script is from ``orch run --job old --workers 2 --seed 7 --checkpoint-every 6 --keep-last 9
eventful.py slowly``, followed by ``orch update -- diverge``. The arguments do not change the first 14 steps.
"""

import os
import sys
import time

import torch
from torch import nn

import orch_core as orch

run = orch.init()
inputs = torch.randn(96, 8)
model = nn.Sequential(nn.Linear(8, 64).requires_grad_(False), nn.Tanh(), nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
for _ in run.epochs(4):
    for (x,) in run.loader(torch.utils.data.TensorDataset(inputs), batch_size=16):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        time.sleep(3 if "slowly" in sys.argv else 0.1 * ("diverge" in sys.argv))
        if "diverge" in sys.argv and run.step == 14 and os.environ["RANK"] == "1":
            model[2].weight.data[0, 0] += 1
