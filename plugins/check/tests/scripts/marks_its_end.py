"""A loop whose code after training creates the file that its argument names, also in a `finally` block and at exit."""

import atexit
import sys
from pathlib import Path

import torch

import orch_core as orch

run = orch.init()
data = torch.randn(128, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
mark_end = Path(sys.argv[1]).touch
atexit.register(mark_end)
try:
    for _ in run.epochs(1):
        for x in run.loader(data, batch_size=8):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        mark_end()
finally:
    mark_end()
