"""A model with dropout that trains for 15 steps, in an ordinary loop or, with the argument "steps", in `run.steps`.

With STOP_AT, the script stops at that step. With BROKEN_STORE, it first replaces that folder by a file.

Commit 1e3692a1 wrote the folders beside this script. Each is the ORCH_HOME of one of these commands, which also had
``--job old --workers 2 --min-workers 2 --shards 2 --seed 7 --coordinators 1``::

    job          ORCH_FAILPOINTS=applied:6:kill@w1.1 orch run --dashboard train.py loader
    paramserver  STOP_AT=7 orch run --sync paramserver --sync-opt servers=2 train.py loader
    steps        STOP_AT=7 orch run train.py steps
    unsent       STOP_AT=7 BROKEN_STORE=store orch run --checkpoint store train.py loader

`losses.json` has the losses of an undisturbed job for each loop. The jobs' tokens and TLS credentials were replaced,
and the processes' own logs were left out, as were the stopped jobs' Raft logs.
"""

import os
import shutil
import sys
from pathlib import Path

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


def update():
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    if scheduler.last_epoch == 5 and run.is_main and "BROKEN_STORE" in os.environ:
        shutil.rmtree(os.environ["BROKEN_STORE"])
        Path(os.environ["BROKEN_STORE"]).touch()
    if scheduler.last_epoch == int(os.environ.get("STOP_AT", "0")):
        run.stop()


if sys.argv[1] == "steps":
    for step in run.steps(15, micro_batches=4):
        for index in step:
            x, y = data[index : index + 8]
            loss = nn.functional.mse_loss(model(x), y)
            (loss / 4).backward()
            run.log(loss=loss)
        update()
else:
    for _ in run.epochs(3):
        for x, y in run.loader(data, batch_size=16, shuffle=True):
            nn.functional.mse_loss(model(x), y).backward()
            update()
if run.is_main:
    print("THE END", run.step)
