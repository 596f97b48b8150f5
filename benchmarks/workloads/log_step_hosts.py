"""Workload of engines.py, which logs the time and host of each step.

log_step_hosts.py {plain,orch} FOLDER
"""

import os
import sys
import time

import torch
from torch.utils.data import TensorDataset


def note_step() -> None:
    """Log the time and the network namespace. All hosts are this machine, so they share one clock."""
    with open(os.path.join(sys.argv[2], str(os.getpid())), "a") as file:
        print(time.monotonic(), os.readlink("/proc/self/ns/net"), file=file)


torch.manual_seed(7)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if sys.argv[1] == "plain":
    model(torch.ones(4, 4)).square().mean().backward()
    optimizer.step()
    note_step()
else:
    import orch_core

    run = orch_core.init()
    run.prepare(model, optimizer)
    for _ in run.epochs(1000):
        for (x,) in run.loader(TensorDataset(torch.ones(400, 4)), batch_size=4):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            note_step()
            time.sleep(0.02)  # as if it computed, and leaves the cores to the cluster
