"""An Accelerate script whose first main worker draws more random numbers in its set-up than any other worker.

Its sampler uses every kind of generator, and shares one with the validation loader.
With SAMPLER=plain it uses a RandomSampler instead. Its job is stopped after the step STOP_AT.
"""

import json
import os
import random
from pathlib import Path

import numpy as np
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, RandomSampler, Sampler

from tests.support.frameworks import die_at, stop_from_outside


class Shuffled(Sampler):
    def __init__(self):
        self.generator = generator
        self.rng = np.random.default_rng(SEED)

    def __len__(self):
        return 32

    def __iter__(self):
        order = np.random.permutation(32)[self.rng.permutation(32)].tolist()
        random.shuffle(order)
        return iter(torch.tensor(order)[torch.randperm(32)][torch.randperm(32, generator=self.generator)].tolist())


SEED = int(os.environ.get("SEED", "0"))
accelerator = Accelerator()
torch.manual_seed(SEED)
np.random.seed(SEED)
random.seed(SEED)
generator = torch.Generator().manual_seed(SEED)
sampler = Shuffled()
model = torch.nn.Linear(4, 1)
data = torch.randn(32, 4)
if accelerator.is_main_process and not Path("generated").exists():
    torch.randn(9), torch.randn(9, generator=generator), np.random.rand(999), random.random(), sampler.rng.random()
    Path("generated").touch()
loader = DataLoader(data, 4, sampler=RandomSampler(data) if os.environ.get("SAMPLER") == "plain" else sampler)
validation = DataLoader(data, batch_size=32, generator=generator)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader)
step = 0
for _ in range(3):
    next(iter(validation))
    for x in loader:
        accelerator.backward((model(x) - x[:, :1].square()).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        die_at(step)
        if str(step) == os.environ.get("STOP_AT"):
            stop_from_outside()
if accelerator.is_main_process:
    Path("result.json").write_text(json.dumps(model.weight.tolist()))
