"""Lightning Fabric with dropout, which resumes from its newest checkpoint."""

import json
import os
from pathlib import Path

import torch
from lightning.fabric import Fabric
from torch import nn

from tests.support.frameworks import die_at

fabric = Fabric(accelerator="cpu", devices=2, strategy="ddp")
fabric.launch()
fabric.seed_everything(3)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Tanh(), nn.Linear(16, 2))
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.05))
state = {"model": model, "optimizer": optimizer, "step": 0}
if Path("last.ckpt").exists():
    fabric.load("last.ckpt", state)
Path(f"began-{state['step']}").touch()

for step in range(state["step"] + 1, 13):
    torch.manual_seed(100 * step + fabric.global_rank)
    samples = torch.randn(6, 8)
    fabric.backward(nn.functional.mse_loss(model(samples), samples[:, :2]))
    optimizer.step()
    optimizer.zero_grad()
    die_at(step)
    if step % 4 == 0:
        fabric.save("last.ckpt", state | {"step": step})

if fabric.is_global_zero:
    Path("result.json").write_text(json.dumps([parameter.tolist() for parameter in model.parameters()]))
fabric.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
