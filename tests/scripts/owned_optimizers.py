"""One small network for each optimizer whose parameters can have owners, and one that cannot."""

import os

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing.gate import Gate

ALONE = {"Adafactor": {"lr": 0.01}, "Muon": {"lr": 0.01}, "Adagrad": {"lr": 0.05}, "SGD": {"lr": 0.1, "momentum": 0.9}}
KINDS = [*("SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "Adagrad", "Adadelta", "RMSprop", "Rprop", "ASGD")]
KINDS += [kind for kind in ("Adafactor", "Muon") if hasattr(torch.optim, kind)]


class Unknown(torch.optim.SGD):
    """Nobody knows what it does: every worker steps it."""


run = orch.init()
torch.manual_seed(4)
draw = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(192, 12, generator=draw), torch.randint(0, 4, (192,), generator=draw))
models, optimizers = [], []
for kind in [*KINDS, "Unknown"]:
    model = nn.Sequential(nn.Linear(12, 16, bias=False), nn.Tanh(), nn.Linear(16, 4, bias=False)).to(run.device)
    make = Unknown if kind == "Unknown" else getattr(torch.optim, kind)
    models.append(model)
    optimizers.append(make(model.parameters(), **ALONE.get(kind, {"lr": 0.01})))
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.99)
run.prepare(*models, *optimizers, schedule)

epochs = int(os.environ.get("EPOCHS", "4"))
gate = Gate.from_environment(steps=8 * epochs)
for _epoch in run.epochs(epochs):
    for batch in run.batches(data, 24):
        for x, y in batch:
            loss = sum(F.cross_entropy(model(x), y) for model in models)
            loss.backward()
            run.log(loss=loss)
        for model, optimizer in zip(models, optimizers, strict=True):
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()
        gate.wait(run.step)
