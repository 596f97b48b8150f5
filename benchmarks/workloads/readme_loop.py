"""Workload of before_after.py: the README's loop, with one of the usual ways to keep track of the loss.

readme_loop.py HABIT WIDTH FOLDER
"""

import sys
from pathlib import Path

import torch
from plain_ddp_orch_loops import Turns
from torch import nn

import orch_core

WARM_STEPS = 100


def main(habit: str, width: int, folder: Path) -> None:
    run = orch_core.init()
    inputs = torch.randn(60_000, 20)
    dataset = torch.utils.data.TensorDataset(inputs, inputs.cos().sum(1, keepdim=True))
    model = nn.Sequential(nn.Linear(20, width), nn.GELU(), nn.Linear(width, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    run.prepare(model, optimizer)
    turns = Turns(folder, WARM_STEPS)

    def silent() -> None:
        for x, y in run.loader(dataset, batch_size=150):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            if turns.ended():
                break

    def total() -> None:
        summed = 0.0
        for x, y in run.loader(dataset, batch_size=150):
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            summed += loss.item() * len(x)
            if turns.ended():
                break

    for _ in run.epochs(1_000_000):
        {"silent": silent, "total": total}[habit]()
        if turns.over:
            break
    turns.write(folder)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
