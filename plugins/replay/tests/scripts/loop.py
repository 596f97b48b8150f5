"""A regression in a loop over `run.loader`. Arguments are NAME=VALUE: see OPTIONS."""

import os
import sys
from pathlib import Path

import torch
import torch.nn.functional as F

import orch_core as orch

OPTIONS = (
    {
        "samples": "1200",
        "epochs": "2",
        "nan": "",  # the sample whose input is NaN
        "huge": "",  # the sample whose target is huge
        "stream": "",
        "lr": "0.003",
    }
    | dict(word.split("=") for word in sys.argv[1:])
)
FLIP_STEP, FLIP_BIT = int(os.environ.get("FLIP_STEP", "-1")), int(os.environ.get("FLIP_BIT", "22"))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        first, stride = (0, 1) if info is None else (info.id, info.num_workers)
        return (dataset[index] for index in range(first, len(dataset), stride))


def flip(gradient):
    """Flip one bit of one shard's gradient, once, as faulty hardware would."""
    if run.step != FLIP_STEP or Path("flipped").exists():
        return gradient
    Path("flipped").touch()
    flipped = gradient.contiguous().clone()
    flipped.view(-1).view(torch.int32)[flipped.abs().clamp(max=0.999).argmax()] ^= 1 << FLIP_BIT
    return flipped


run = orch.init()
inputs = torch.randn(int(OPTIONS["samples"]), 20)
targets = inputs.sum(1, keepdim=True)
if OPTIONS["nan"]:
    inputs[int(OPTIONS["nan"]), 3] = torch.nan
if OPTIONS["huge"]:
    targets[int(OPTIONS["huge"])] = 1e4
dataset = torch.utils.data.TensorDataset(inputs, targets, torch.arange(len(inputs)))
model = torch.nn.Sequential(torch.nn.Linear(20, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=float(OPTIONS["lr"]))
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
run.prepare(model, optimizer, scheduler)
model[0].weight.register_hook(flip)
options = {} if OPTIONS["stream"] else {"shuffle": True}

for epoch in run.epochs(int(OPTIONS["epochs"])):
    for x, y, index in run.loader(Stream() if OPTIONS["stream"] else dataset, batch_size=120, **options):
        optimizer.zero_grad()
        # Each shard notes its own samples, for which orch would fail a job that used `open`.
        with os.fdopen(os.open("trained.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND), "a") as file:
            print(run.step, *index.tolist(), file=file)
        F.mse_loss(model(x), y).backward()
        optimizer.step()
    scheduler.step()
