"""A job on fake devices. HANGS=w1.1: that worker's device hangs after its first pass in which a collective is in use.

With READS=1 the script then reads its loss.
"""

import logging
import os
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing import fake_device, fake_host

fake_device.install()
torch.use_deterministic_algorithms(True)
torch.utils.deterministic.fill_uninitialized_memory = False

run = orch.init()
hangs = os.environ.get("HANGS") == os.environ.get("ORCH_WORKER", "nobody")
logged = []
transport = logging.getLogger("orch_runtime.dataplane.device.transport")
transport.setLevel(logging.INFO)
transport.addFilter(lambda record: logged.append(record.getMessage()))
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(96, 6, generator=g), torch.randint(0, 3, (96,), generator=g))
model = torch.nn.Linear(6, 3).to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)

for _ in run.epochs(10):
    for batch in run.batches(data, batch_size=24):
        for x, y in batch:
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            if hangs and not any("collective-in-use" in line for line in logged):
                time.sleep(0.02 * run.step)  # so that the job does not end before the collective has formed
            elif hangs:
                fake_host.FakeHost(Path(os.environ[fake_host.VARIABLE])).hang(torch.fake.number())
                if os.environ.get("READS"):
                    loss.item()
        optimizer.step()
        optimizer.zero_grad()
