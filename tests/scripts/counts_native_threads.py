"""A loop with large tensors that prints, after each step, how many native threads the training has added."""

import threading
from contextlib import suppress
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

import orch_core as orch

NAME = "script\n"


def native_threads():
    """Count the threads that descend from the script's thread, whose name they inherit, and are unknown to Python."""
    descendants = set()
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread has just ended
            if (task / "comm").read_text() == NAME:
                descendants.add(int(task.name))
    return len(descendants - {thread.native_id for thread in threading.enumerate()})


Path("/proc/thread-self/comm").write_text(NAME.strip())
run = orch.init()
torch.ones(1 << 20).sum()  # starts the OpenMP team of the script's thread
before = native_threads()
model = torch.nn.Sequential(torch.nn.Linear(512, 512), torch.nn.Tanh(), torch.nn.Linear(512, 512))
optimizer = torch.optim.AdamW(model.parameters())
run.prepare(model, optimizer)
loader = run.loader(TensorDataset(torch.randn(256, 512)), 128, shuffle=True)
for _ in run.epochs(steps=20):
    for (batch,) in loader:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"added threads: {native_threads() - before}")
