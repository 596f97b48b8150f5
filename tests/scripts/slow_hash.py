"""An endless job whose frozen weights take 25 s to hash on the host, like those of a much larger model."""

import time

import torch

import orch_core as orch
from orch_runtime.worker.state import capture

LAYERS, WIDTH, HASH_S = 100, 200_000, 25


def slowly(tensor, raw=capture.raw):
    time.sleep(HASH_S * tensor.numel() / (LAYERS * WIDTH))
    return raw(tensor)


capture.raw = slowly
run = orch.init()
frozen = [torch.nn.Parameter(torch.ones(WIDTH), requires_grad=False) for _ in range(LAYERS)]
model = torch.nn.ParameterList([torch.ones(4), *frozen])
optimizer = torch.optim.SGD([model[0]], 0.01)
run.prepare(model, optimizer)
data = torch.utils.data.TensorDataset(torch.randn(600, 4))
for _ in run.epochs(1_000_000):
    for (x,) in run.loader(data, batch_size=6):
        optimizer.zero_grad()
        (x @ model[0]).square().mean().backward()
        optimizer.step()
run.save("model.pt", model[0])
