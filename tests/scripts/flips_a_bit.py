"""A script in which one worker's state is damaged once, as by faulty hardware.

    flips_a_bit.py WHAT STEP [ALWAYS]

WHAT is weight, moment or mean (the reduced gradient). With ALWAYS, every worker in slot w1 does it again.
"""

import os
import sys

import torch
import torch.nn.functional as F

import orch_core as orch

WHAT, STEP, ALWAYS = sys.argv[1], int(sys.argv[2]), len(sys.argv) > 3
STEPS = 40


def flip(what, tensor):
    is_due = (what, run.step, os.environ.get("RANK")) == (WHAT, STEP, "1")
    if is_due and (ALWAYS or os.environ["ORCH_WORKER"] == "w1.1"):
        tensor.data.view(-1).view(torch.int32)[0] ^= 1 << 22


run = orch.init()
inputs = torch.randn(120, 4)
dataset = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)

for _ in run.epochs(STEPS // 10):
    for batch in run.batches(dataset, batch_size=12):
        optimizer.zero_grad()
        for x, y in batch:
            loss = F.mse_loss(model(x), y)
            loss.backward()
            run.log(loss=loss)
        flip("mean", model.weight.grad)
        optimizer.step()
        flip("weight", model.weight)
        flip("moment", optimizer.state[model.weight]["exp_avg"])
