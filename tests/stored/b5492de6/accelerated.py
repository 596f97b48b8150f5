"""An Accelerate script whose training depends on its variables. `own.py` says how the stored job was run."""

import json
import os
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def main():
    torch.manual_seed(0)
    accelerator = Accelerator(cpu=True)
    loader = DataLoader(TensorDataset(torch.randn(48, 3), torch.randn(48, 1)), batch_size=8)
    model = nn.Linear(3, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    steps = 0
    scale = 1.0
    epoch_ends = []
    for _ in range(3):
        for inputs, targets in loader:
            accelerator.backward(nn.functional.mse_loss(model(inputs), targets * scale + steps / 10))
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            time.sleep(float(os.environ.get("SLOW", "0")))
        scale /= 2
        epoch_ends.append(steps)
    if accelerator.is_main_process:
        weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
        Path("result.json").write_text(json.dumps({"weights": weights, "epoch_ends": epoch_ends}))


main()
