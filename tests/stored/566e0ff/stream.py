"""A loop over a shuffled stream with eleven batches in an epoch, and an optimizer step after every second batch."""

import json
from pathlib import Path

import torch
from torch.utils.data import IterableDataset, get_worker_info

import orch_core as orch


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows, self.epoch = rows, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = torch.randperm(len(self.rows), generator=torch.Generator().manual_seed(self.epoch)).tolist()
        info = get_worker_info()
        return (self.rows[index] for index in (order[info.id :: info.num_workers] if info else order))


run = orch.init()
torch.manual_seed(0)
stream = Stream([(x, x.sum(0, keepdim=True).sin()) for x in torch.randn(44, 3)])
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
batches, losses = 0, []
run.prepare(model, optimizer)
run.keep("batches", losses=losses)
loader = run.loader(stream, batch_size=4)
for epoch in run.epochs(3):
    stream.set_epoch(epoch)
    for x, y in loader:
        loss = torch.nn.functional.mse_loss(model(x), y)
        run.log(loss=loss)
        loss.backward()
        batches += 1
        if batches % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loader.means["loss"])
result = {"weights": [one.tolist() for one in model.parameters()], "steps": batches, "losses": losses}
Path("result.json").write_text(json.dumps(result))
