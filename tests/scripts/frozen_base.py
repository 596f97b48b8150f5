"""A small head on a frozen base of 100 MB, with a teacher that is a moving average, and a layer that is unfrozen."""

import copy
import os

import torch
from torch import nn

import orch_core as orch

run = orch.init()
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randint(0, 1000, (64,)), torch.randn(64, 1))
base = nn.Embedding(400_000, 64).requires_grad_(False)
head = nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 64), nn.Linear(64, 1))
teacher = copy.deepcopy(head).requires_grad_(False)
optimizer = torch.optim.AdamW(head.parameters())
run.prepare(base, head, teacher, optimizer)
for epoch in run.epochs(int(os.environ["EPOCHS"])):
    head[0].requires_grad_(epoch >= 1)
    for x, y in run.loader(data, batch_size=16):
        ((head(base(x)) - y - 0.1 * teacher(base(x))) ** 2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        for average, weight in zip(teacher.parameters(), head.parameters(), strict=True):
            average.data.lerp_(weight.data, 0.1)
