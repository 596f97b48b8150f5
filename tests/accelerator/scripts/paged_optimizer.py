"""STEPS steps with a paged optimizer on an accelerator. A worker fails unless its state was paged exactly once."""

import os
import sys
from pathlib import Path

os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
sys.path.append(str(Path(__file__).parents[3]))

import pytest
import torch

import orch_core as orch
from orch_testing import fake_device
from tests.support.quantization import bitsandbytes, simulate_paging

if not torch.accelerator.is_available():
    fake_device.install()
    simulate_paging(pytest.MonkeyPatch())
torch.use_deterministic_algorithms(True)

run = orch.init()
model = torch.nn.Sequential(torch.nn.Linear(400, 400).requires_grad_(False), torch.nn.Linear(400, 300)).to(run.device)
optimizer = bitsandbytes().optim.PagedAdamW32bit(model[1].parameters())
run.prepare(model, optimizer)
data = torch.utils.data.TensorDataset(torch.randn(16, 400))
for _ in run.epochs(steps=int(os.environ["STEPS"])):
    for (x,) in run.loader(data, batch_size=4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        state = optimizer.state[model[1].weight]
        assert [*map(id, optimizer.page_mng.paged_tensors)] == [id(state["state1"]), id(state["state2"])]
