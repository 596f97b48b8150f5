"""A model with dropout, a scheduler and evaluations, which trains for as many epochs as its argument says.

Commit 3b084459 wrote the files beside this script, with ``ORCH_HOME=job``::

    ORCH_FAILPOINTS=applied:6:kill@w1.1 orch run --profile careful train.py 2
    orch run --resume train.py 3
    orch history --job old --json > history.json
    orch run --profile careful --show-config > show-config.txt

The job's tokens were replaced by zeros, and the processes' own logs were left out.
"""

import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
inputs = torch.randn(80, 8)
data = TensorDataset(inputs, inputs[:, :1] * inputs[:, 1:2])
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run.prepare(model, optimizer, scheduler)
for _ in run.epochs(int(sys.argv[1])):
    model.train()
    for x, y in run.loader(data, batch_size=16, shuffle=True):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        scheduler.step()
    model.eval()
    with torch.no_grad():
        for x, y in run.evaluate(data, batch_size=40):
            run.log(error=nn.functional.l1_loss(model(x), y))
if run.is_main:
    print("THE END", run.step)
