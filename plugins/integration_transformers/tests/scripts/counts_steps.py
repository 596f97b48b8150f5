"""An Accelerate loop on a simulated host, which prints how many steps an epoch of 64 samples in batches of 4 has."""

import os

import accelerate
import torch

from orch_testing import fake_device
from orch_testing.gate import Gate

fake_device.install()
accelerate.state.set_numa_affinity = lambda index: print(f"rank {os.environ['RANK']} binds to GPU {index}")
accelerator = accelerate.Accelerator()
torch.manual_seed(0)
model, loader = torch.nn.Linear(4, 1), torch.utils.data.DataLoader(torch.randn(64, 4), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01), loader)
print(f"{accelerator.num_processes} processes make {len(loader)} steps")
gate, step = Gate.from_environment(8 * len(loader)), 0
for _ in range(8):
    for x in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        gate.wait(step)
        step += 1
