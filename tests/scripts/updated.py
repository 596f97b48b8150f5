"""A script for tests of `orch update`. Arguments: the learning rate, and the step after which it stops, if any.

Without the second argument it trains slowly until it is stopped. Tests replace the comments in capitals.
"""

import sys
import time

import torch
from torch.utils.data import TensorDataset

import orch_core as orch

# AT IMPORT
run = orch.init()
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
# BEFORE THE OPTIMIZER
optimizer = torch.optim.AdamW(model.parameters(), lr=float(sys.argv[1]))
run.prepare(model, optimizer)
data = TensorDataset(torch.randn(42, 4), torch.randn(42, 1))
for _ in run.epochs(10_000):
    for x, y in run.loader(data, batch_size=6):
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        loss.backward()
        optimizer.step()
        # AFTER A STEP
        if sys.argv[2:] and run.step + 1 >= int(sys.argv[2]):
            run.stop()
        time.sleep(0 if sys.argv[2:] else 0.05)
if run.is_main:
    print("the end, with", sys.argv[1])
