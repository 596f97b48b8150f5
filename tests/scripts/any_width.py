"""A model of WIDTH x WIDTH parameters that trains for STEPS steps, or until the file GATE exists.

With GATE, the first WORKERS workers wait for each other, so that all are in the first view however slowly they start.
"""

import os
import time
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
width, gate = int(os.environ["WIDTH"]), os.environ.get("GATE", "")
model = torch.nn.Linear(width, width)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
run.prepare(model, optimizer)
data = TensorDataset(torch.randn(160, width, generator=torch.Generator().manual_seed(5)))
if gate:
    Path(f"{gate}.{os.environ['ORCH_WORKER']}").touch()
    while len([*Path(gate).parent.glob("gate.*")]) < int(os.environ["WORKERS"]):
        time.sleep(0.05)
for _ in run.epochs(steps=int(os.environ.get("STEPS", "100000"))):
    for batch in run.batches(data, batch_size=16):
        for (x,) in batch:
            loss = (model(x) - x).square().mean()
            loss.backward()
            run.log(loss=loss)
            if gate and os.path.exists(gate):
                run.stop()
            elif gate:
                time.sleep(0.05)  # leaves the cores to the workers that start
        optimizer.step()
        optimizer.zero_grad()
