"""A recurrent model that trains for three epochs of six steps with orch's own API, and has state of its own.

With SLOW, each step takes long enough for `orch stop` to arrive in the second epoch.

Commit b5492de6 wrote the folders beside this script. Each is the ORCH_HOME of one of these jobs, which also had
``--job old --workers 2 --min-workers 2 --shards 2 --seed 7 --coordinators 1``::

    own          SLOW=1 orch run --dashboard own.py, and `orch stop` in the second epoch
    tables       SLOW=1 SMALL_BASES=1 STOP_AT=9 orch run --sync paramserver --checkpoint-every 3 tables.py
    accelerated  SLOW=1 orch run accelerated.py, and `orch stop` in the second epoch

`own-files` has what the first job's script left in its working directory. For each script, `expected.json` has the
`result.json` of an undisturbed job, the step of the stop, and the sum of each tensor in that release's export of the
last checkpoint. The jobs' tokens and TLS credentials were replaced, and the processes' own logs were left out. Only the
first job has its Raft log and its dashboard's database.
"""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch


class Average:
    def __init__(self):
        self.bias = torch.zeros(1)
        self.updates = 0


run = orch.init()
data = TensorDataset(torch.randn(48, 3), torch.randn(48, 1))
model = nn.ModuleDict({"cell": nn.GRUCell(3, 4), "head": nn.Linear(4, 1)})
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
run.prepare(model, optimizer, scheduler)
steps = 0
rates = []
average = Average()
hidden = None
run.keep("steps", rates=rates, average=average)
run.carry("hidden")
for epoch in run.epochs(3):
    for inputs, targets in run.loader(data, batch_size=8, shuffle=True):
        hidden = model["cell"](inputs, hidden)
        loss = nn.functional.mse_loss(model["head"](hidden), targets)
        hidden = hidden.detach()
        run.log(loss=loss)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
        average.bias.lerp_(model["head"].bias.detach(), 0.1)
        average.updates += 1
        time.sleep(float(os.environ.get("SLOW", "0")))
    rates.append(scheduler.get_last_lr()[0])
    scheduler.step()
    if run.is_main:
        with Path("epochs.log").open("a") as log:
            print(f"epoch {epoch} ended after {steps} steps", file=log)
if run.is_main:
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    result = {"weights": weights, "counts": [steps, average.updates], "rates": rates, "average": average.bias.tolist()}
    Path("result.json").write_text(json.dumps(result))
