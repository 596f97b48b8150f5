"""A small model on the fake device, for jobs in which devices fail.

Each worker prints the device that it trains on. While the file `slow` exists, steps are slow and the last one waits.
ON_CPU=1 keeps the model on the CPU. TOO_BIG=w1.2: that worker runs out of memory. OTHER=w1.2: it has other versions.
"""

import os
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing import fake_device
from orch_testing.gate import Gate

me = os.environ.get("ORCH_WORKER", "nobody")
fake_device.install()
torch.use_deterministic_algorithms(True)
torch.utils.deterministic.fill_uninitialized_memory = False
if os.environ.get("OTHER") == me:
    torch.__version__ = "1.0"

run = orch.init()
device = torch.device("fake" if torch.fake.is_available() and "ON_CPU" not in os.environ else "cpu")
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(64, 6, generator=g), torch.randint(0, 3, (64,), generator=g))
model = torch.nn.Linear(6, 3).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
run.prepare(model, optimizer)

has_trained = False
for _ in run.epochs(10):
    for batch in run.batches(data, batch_size=16):
        for x, y in batch:
            if os.environ.get("TOO_BIG") == me:
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
            F.cross_entropy(model(x.to(device)), y.to(device)).backward()
            if not has_trained:
                has_trained = True
                print(f"{me} trains on {'cpu' if device.type == 'cpu' else torch.fake.number()}.", flush=True)
            Gate(40, lambda: not Path("slow").exists(), pause_s=0.15 * run.step).wait(run.step)
        optimizer.step()
        optimizer.zero_grad()
if run.is_main:
    print("the main worker has finished")
