"""A script that trains and evaluates slowly, and raises an exception once the file $FAIL_IF exists."""

import os
import time
from pathlib import Path

import torch

import orch_core as orch

run = orch.init()
data = torch.utils.data.TensorDataset(torch.randn(40, 2))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)

for _ in run.epochs(1000):
    for (x,) in run.evaluate(data, 20):
        run.log(error=model(x).abs().mean())
    for (x,) in run.loader(data, batch_size=4):
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        run.log(loss=loss)
        optimizer.step()
        time.sleep(0.1)
        if Path(os.environ["FAIL_IF"]).exists():
            raise RuntimeError("a bug in the script")
