"""Writes down which samples each step has read: BATCH at a time, in files of the folder SEEN.

It makes fewer than HELD_AT steps while its gate is closed.
"""

import os
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing.gate import Gate

run, gate = orch.init(), Gate.from_environment(steps=int(os.environ["HELD_AT"]))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
run.prepare(model, optimizer)
samples = TensorDataset(torch.arange(240))
with Path(os.environ["SEEN"], f"{os.getpid()}.txt").open("w", buffering=1) as seen:
    for epoch in run.epochs(3):
        for batch in run.batches(samples, int(os.environ["BATCH"])):
            for (numbers,) in batch:
                model(numbers.float().unsqueeze(1)).mean().backward()
                print(epoch, run.step, *numbers.tolist(), file=seen)
                gate.wait(run.step)
            optimizer.step()
            optimizer.zero_grad()
