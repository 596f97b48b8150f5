"""Trains on files of unequal length. The samples count themselves, in a gradient.

streamed.py STEPS LOADERS counted|resumable
"""

import json
import random
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import IterableDataset, get_worker_info

import orch_core as orch

EDGES = [0, 1500, 1900, 3100, 3101, 4000, 5200, 6007]
steps, loaders, kind = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]


def mine():
    info, files = get_worker_info(), list(map(range, EDGES, EDGES[1:]))
    return [number for file in (files[info.id :: info.num_workers] if info else files) for number in file]


class Counted(IterableDataset):
    def __iter__(self):
        for number in mine():
            yield number, random.random()


class Resumable(IterableDataset):
    at = 0

    def __iter__(self):
        for number in mine()[self.at :]:
            self.at += 1
            yield number, number % 7 / 7

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


run = orch.init()
model, tally = torch.nn.Linear(1, 1), torch.nn.Parameter(torch.zeros(EDGES[-1]))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
seen, epochs = torch.zeros(EDGES[-1]), []
run.prepare(model, tally, optimizer)
run.keep(seen=seen, epochs=epochs)
loader = run.loader(Counted() if kind == "counted" else orch.shuffled(Resumable(), 50), 200, num_workers=loaders)
for epoch in run.epochs(steps=steps):
    for numbers, x in loader:
        optimizer.zero_grad()
        tally.grad = None
        loss = (model(x.float()[:, None])[:, 0] - numbers % 3).square().mean() + tally[numbers].mean()
        loss.backward()
        optimizer.step()
        seen += (tally.grad / tally.grad[tally.grad > 0].min()).round()
        if loader.is_last:
            epochs.append(seen.unique().tolist())
            seen.zero_()
        if steps > 10**6:  # until it is stopped
            time.sleep(0.02)
if run.is_main:
    Path("epochs.json").write_text(json.dumps(epochs))
