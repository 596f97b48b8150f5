"""A script for both modes that stalls in its last step, until the file `finish` or `fail` exists.

It makes no step before the file `begin` exists, and prints ORCH_NOTIFY, like a script that logs its environment.
"""

import os
import time
from pathlib import Path

import torch

import orch_core as orch


def wait_for(*names: str) -> None:
    while not any(map(os.path.exists, names)):
        time.sleep(0.05)


print(os.environ.get("ORCH_NOTIFY"))
run = None if "TORCHELASTIC_ERROR_FILE" in os.environ else orch.init()
data = torch.utils.data.TensorDataset(torch.ones(30, 2))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if run is not None:
    run.prepare(model, optimizer)
wait_for("begin")
for _ in range(1) if run is None else run.epochs(1):
    for step, (x,) in enumerate(
        torch.utils.data.DataLoader(data, 6) if run is None else run.loader(data, batch_size=6)
    ):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if (step if run is None else run.step) == 4:
            wait_for("finish", "fail")
            if Path("fail").exists():
                raise RuntimeError("a bug in the script")
