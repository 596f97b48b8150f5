"""FSDP2 with dropout, which resumes from the newest complete folder of `torch.distributed.checkpoint`."""

import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from tests.support.frameworks import die_at

dist.init_process_group("gloo")
rank, mesh = dist.get_rank(), init_device_mesh("cpu", (dist.get_world_size(),))
torch.manual_seed(3)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Tanh(), nn.Linear(16, 2))
for module in (model[0], model[3], model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


start = max((int(path.parent.name) for path in Path("out").glob("*/.metadata")), default=0)
if start:
    saved = state()
    dcp.load(saved, checkpoint_id=f"out/{start}")
    set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
Path(f"began-{start}").touch()

for step in range(start + 1, 13):
    torch.manual_seed(100 * step + rank)
    samples = torch.randn(6, 8)
    nn.functional.mse_loss(model(samples), samples[:, :2]).backward()
    optimizer.step()
    optimizer.zero_grad()
    die_at(step)
    if step % 4 == 0:
        dcp.save(state(), checkpoint_id=f"out/{step}")

weights = [parameter.full_tensor().tolist() for parameter in model.parameters()]
if rank == 0:
    Path("result.json").write_text(json.dumps(weights))
dist.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
