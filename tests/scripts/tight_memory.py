"""A script whose passes run out of memory with more than FITS samples, after LARGER_STEPS steps with such passes.

LOOP is "explicit", "loader" or "stream". TIGHT_SLOT limits the lack of memory to one slot. Steps are slow until the
file GATE exists, and a replacement takes SLOW_START seconds to start. With UNFREEZE_AT, that step is the first to lack
memory and to train the first layer, and gradients are cleared before the backward pass instead of after the update.
"""

import os
import time

import torch
import torch.nn.functional as F
from torch.utils.data import IterableDataset, TensorDataset, get_worker_info

import orch_core as orch
from orch_testing.gate import Gate

LOOP, WORKER = os.environ.get("LOOP", "explicit"), os.environ.get("ORCH_WORKER", "")
FITS = int(os.environ.get("FITS", "1000")) if WORKER.startswith(os.environ.get("TIGHT_SLOT", "")) else 1000
STEPS, UNFREEZE_AT = int(os.environ.get("STEPS", "120")), int(os.environ.get("UNFREEZE_AT", "0"))
GATE = Gate.from_environment(STEPS)


class Rows(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        for index in range(len(data)) if info is None else range(info.id, len(data), info.num_workers):
            yield data[index]


if WORKER.endswith(".2"):
    time.sleep(float(os.environ.get("SLOW_START", "0")))
run = orch.init()
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(240, 8, generator=g), torch.randn(240, 2, generator=g))
model = torch.nn.Sequential(
    torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 2)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model[0].requires_grad_(not UNFREEZE_AT)
run.prepare(model, optimizer)
if os.environ.get("CARRY"):
    run.carry(hidden=None)
rows, larger_steps = Rows(), set()


def loss_of(x, y):
    loss = F.mse_loss(model(x), y)
    if len(x) > FITS and run.step >= UNFREEZE_AT:
        larger_steps.add(run.step)
        if len(larger_steps) > int(os.environ.get("LARGER_STEPS", "0")):
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    return loss


def begin():
    if UNFREEZE_AT:
        model[0].requires_grad_(run.step >= UNFREEZE_AT)
        optimizer.zero_grad()


def update():
    optimizer.step()
    if not UNFREEZE_AT:
        optimizer.zero_grad()
    GATE.wait(run.step)


for _ in run.epochs(steps=STEPS):
    if LOOP == "explicit":
        for batch in run.batches(data, batch_size=48):
            begin()
            for x, y in batch:
                loss_of(x, y).backward()
            update()
    else:
        for x, y in run.loader(rows if LOOP == "stream" else data, batch_size=48):
            begin()
            loss_of(x, y).backward()
            update()
