"""An ordinary loop in a function, whose result depends on a counter, a kept variable and a `break`."""

import gc

import faults
import torch
from torch import nn

import orch_core as orch


def train():
    run = orch.init()
    x = torch.randn(96, 4)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    run.prepare(model, optimizer)
    loader = run.loader(torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8)
    weight = 1.0
    run.keep("weight")
    for _ in run.epochs(faults.STEPS // 12):
        for number, (inputs, targets) in enumerate(loader):
            optimizer.zero_grad()
            loss = (model(inputs) - targets).square().mean() * weight / (1 + number)
            faults.in_pass(run.step)
            loss.backward()
            optimizer.step()
            weight *= 0.97
            faults.after_step(run.step)
            if number == 11:  # an earlier `break` would let the job resume only at the start of an epoch
                break
    run.save("weights.pt", model.state_dict())


gc.disable()  # orch must notice the `break` without the collector
train()
