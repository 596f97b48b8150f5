"""A loop for Accelerate that counts its batches before the forward pass. With FAILS=1 the sixth one fails."""

import os

import torch
from accelerate import Accelerator


def fail(_):
    raise ValueError("a mistake")


torch.manual_seed(3)
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(32, 4), 8))
batches = 0
for _ in range(2):
    for x in loader:
        batches += 1
        loss = model(x).square().mean() * batches / 8
        if os.environ["FAILS"] == "1" and batches == 6:
            loss.register_hook(fail)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
