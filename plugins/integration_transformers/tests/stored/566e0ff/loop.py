"""An Accelerate loop with eleven batches in an epoch. With the argument "stream" it reads an IterableDataset."""

import json
import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, IterableDataset


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def main():
    accelerator = Accelerator(gradient_accumulation_steps=2, cpu=True)
    torch.manual_seed(0)
    rows = [(x, x.sum(0, keepdim=True).sin()) for x in torch.randn(52, 3)]
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)  # not prepared
    data = DataLoader(Stream(rows[:44]), 4) if "stream" in sys.argv else DataLoader(rows[:44], 4, shuffle=True)
    model, optimizer, data, held_out = accelerator.prepare(model, optimizer, data, DataLoader(rows[44:], 4))
    completed_steps, logged = 0, {}
    for epoch in range(4):
        model.train()
        for x, y in data:
            with accelerator.accumulate(model):
                loss = torch.nn.functional.mse_loss(model(x), y)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                scheduler.step()
                completed_steps += 1
                logged[completed_steps] = {"loss": loss.item(), "rate": scheduler.get_last_lr()[0]}
        model.eval()
        with torch.no_grad():
            errors = [accelerator.gather_for_metrics(model(x) - y) for x, y in held_out]
        logged.setdefault(completed_steps, {}).update(epoch=epoch, error=torch.cat(errors).abs().mean().item())
    result = {
        "weights": [one.tolist() for one in model.parameters()],
        "steps": [completed_steps, scheduler.last_epoch],
        "logged": {step: row for step, row in logged.items() if step > 8},  # commit 566e0ff stored no such dict
    }
    Path("result.json").write_text(json.dumps(result))


main()
