"""An Accelerate script that leaves its loop after the epoch LAST, and then replaces the weights for a final test."""

import json
import os
import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

accelerator = Accelerator()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = DataLoader(torch.randn(16, 4), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader)
if sys.argv[1] == "for":
    for epoch in range(4):
        for x in loader:
            accelerator.backward((model(x) - 1).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        if str(epoch) == os.environ.get("LAST"):
            break
else:
    epoch = 0
    while epoch < 4:
        for x in loader:
            accelerator.backward((model(x) - 1).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        epoch += 1
        if str(epoch - 1) == os.environ.get("LAST"):
            break
weights = model.weight.tolist()
if sys.argv[1] == "for":
    torch.nn.init.zeros_(model.weight)
else:
    model.load_state_dict(torch.nn.Linear(4, 1).state_dict())
if accelerator.is_main_process:
    Path("result.json").write_text(json.dumps(weights))
