"""A script in which the state of w1.1 is damaged, as by faulty hardware.

FLIP is weight, moment or mean (the reduced gradient), and FLIP_STEP the step. With ALWAYS, its successors do the same.
"""

import os

import torch
import torch.nn.functional as F

import orch_core as orch

WHAT, STEP = os.environ.get("FLIP"), int(os.environ.get("FLIP_STEP", "0"))
WORKER = os.environ.get("ORCH_WORKER", "")
IS_FAULTY = WORKER.startswith("w1.") if "ALWAYS" in os.environ else WORKER == "w1.1"


def flip(what, tensor):
    if IS_FAULTY and (what, run.step) == (WHAT, STEP):
        tensor.data.view(-1).view(torch.int32)[0] ^= 1 << 22


run = orch.init()
inputs = torch.randn(120, 4)
dataset = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)

for _ in run.epochs(4):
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
    run.save("last.pt", model.state_dict())
