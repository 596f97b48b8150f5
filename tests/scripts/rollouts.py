"""Each epoch learns from data that it has made itself, with what has been learned until then."""

import os

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing.gate import Gate

run = orch.init()
model = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3)).to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
epochs = int(os.environ.get("EPOCHS", "3"))
gate = Gate.from_environment(steps=sum((24 + 4 * epoch + 7) // 8 for epoch in range(epochs)))

for epoch in run.epochs(epochs):
    with torch.no_grad():
        seen = torch.randn(24 + 4 * epoch, 3, generator=run.generator)
        data = TensorDataset(seen, model(seen).flip(0) + 0.1 * torch.randn(seen.shape, generator=run.generator))
    for batch in run.batches(data, batch_size=8):
        for x, y in batch:
            F.mse_loss(model(x), y).backward()
            gate.wait(run.step)
        optimizer.step()
        optimizer.zero_grad()
