"""Workload of telemetry.py: an MLP that trains until it is stopped."""

import os

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
width = int(os.environ.get("WIDTH", "512"))
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(2400, 64, generator=g), torch.randint(0, 10, (2400,), generator=g))
model = torch.nn.Sequential(
    *(torch.nn.Linear(64, width), torch.nn.ReLU(), torch.nn.Linear(width, width), torch.nn.ReLU()),
    *(torch.nn.Linear(width, width), torch.nn.ReLU(), torch.nn.Linear(width, 10)),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
run.prepare(model, optimizer)
for _ in run.epochs(100_000):
    for batch in run.batches(data, batch_size=240):
        for x, y in batch:
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            run.log(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
