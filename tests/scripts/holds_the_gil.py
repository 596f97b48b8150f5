"""A script whose main worker holds the GIL after the first epoch, until it can read from the pipe `release`."""

import ctypes
import os
from pathlib import Path

import torch

import orch_core as orch

run = orch.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
run.prepare(model, optimizer)
for epoch in run.epochs(2):
    for batch in run.loader(torch.ones(6, 1), batch_size=3):
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
    if run.is_main and epoch == 0:
        ctypes.PyDLL(None).read(os.open("release", os.O_RDWR), ctypes.create_string_buffer(1), 1)
        Path("scored").write_text(os.environ["ORCH_WORKER"])
