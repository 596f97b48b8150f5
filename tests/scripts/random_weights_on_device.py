"""A model on the fake device, without deterministic algorithms, whose initial weights depend on the CPU's kernels."""

import torch
import torch.nn.functional as F

import orch_core as orch
from orch_testing import fake_device

fake_device.install()
run = orch.init()
model = torch.nn.Linear(64, 1)
torch.nn.init.normal_(model.weight)
model.to(run.device)
run.prepare(model)
inputs = torch.randn(32, 64)

for _ in run.epochs(2):
    for batch in run.batches(torch.utils.data.TensorDataset(inputs, inputs[:, :1]), batch_size=8):
        batch.backward(lambda x, y: F.mse_loss(model(x), y))
        with torch.no_grad():
            for parameter in model.parameters():
                parameter -= parameter.grad * 0.01  # the fake device has the CPU's kernels, which agree without an FMA
        model.zero_grad()
