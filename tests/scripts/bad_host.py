"""A small model, for jobs in which one host fails in the way that its variable FAULT names.

Workers wait for the file `go` before they begin, and steps are slow while the file `slow` exists.
"""

import os
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing import fake_device, fake_host
from orch_testing.gate import Gate

fault = os.environ.get("FAULT", "")
while "ORCH_WORKER" in os.environ and not Path("go").exists():
    time.sleep(0.02)
if fault == "full disk":
    Path("/dev/full").write_text("a cache")
if fake_host.VARIABLE in os.environ:
    fake_device.install()

run = orch.init()
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(64, 6, generator=g), torch.randint(0, 3, (64,), generator=g))
model = torch.nn.Linear(6, 3).to(run.device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
run.prepare(model, optimizer)

gate = Gate(400, lambda: not Path("slow").exists(), pause_s=0.4)
for _ in run.epochs(100):
    for batch in run.batches(data, batch_size=16):
        for x, y in batch:
            if fault == "collective":
                raise torch.distributed.DistBackendError("NCCL error in: NCCLUtils.cpp:94, unhandled cuda error")
            if fault == "read error":
                raise OSError(5, "Input/output error")
            F.cross_entropy(model(x.to(run.device)), y.to(run.device)).backward()
        optimizer.step()
        optimizer.zero_grad()
        gate.wait(run.step)
