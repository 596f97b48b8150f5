"""A port from DistributedDataParallel with the mistake that its argument names: cursor, seed, exchanges or none."""

import os
import sys

import torch

import orch_core as orch

mistake = sys.argv[1]
run = orch.init()
rows = torch.randn(4000, 4)
if mistake == "seed":
    torch.manual_seed(1337 + int(os.environ.get("RANK", "0")))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
for step in run.steps(100, micro_batches=4):
    for index in step:
        first = 8 * (step.number if mistake == "cursor" else index)
        loss = (model(rows[first : first + 8]) - 1).square().mean()
        (loss / 4).backward()
        run.log(loss=loss)
    if mistake != "exchanges" or step.number % 2:
        optimizer.step()
        optimizer.zero_grad()
