"""A program that names its output folder by the time before it imports Accelerate, and saves on every worker."""

from datetime import datetime
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from tests.support.frameworks import die_at


def main():
    folder = Path(f"out/{datetime.now():%Y%m%d-%H%M%S-%f}")

    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.ones(24, 1), 4))
    for step, batch in enumerate(loader, 1):
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        die_at(step)
        (folder / f"step-{step}").mkdir(parents=True, exist_ok=True)
    if accelerator.is_main_process:
        Path("result.json").write_text("{}")
