"""A hand-written FSDP2 loop of as many steps as its argument says, which saves only when orch asks."""

import json
import os
import sys
import time
from pathlib import Path

import disturbances
import torch
import torch.distributed as dist
from torch.distributed import checkpoint, fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from orch_torchrun.saving import saved, should_save

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh())
fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.Adam(model.parameters())
data = torch.randn(int(sys.argv[1]), dist.get_world_size(), 4)[:, dist.get_rank()]


def state():
    return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))


if start := max((int(path.parent.name) for path in Path("own").glob("*/.metadata")), default=0):
    checkpoint.load(loaded := state(), checkpoint_id=f"own/{start}")
    set_state_dict(model, optimizer, **loaded)

loader = torch.utils.data.DataLoader(data[start:], num_workers=1, multiprocessing_context="fork")
for step, batch in enumerate(loader, start + 1):
    model(batch).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    disturbances.after_step(step)
    time.sleep(0.5 * os.path.exists("slowly"))
    if should_save():
        checkpoint.save(state(), checkpoint_id=f"own/{step}")
        saved()

weights = [one.full_tensor().tolist() for one in model.parameters()]
if dist.get_rank() == 0:
    Path("result.json").write_text(json.dumps(weights))
dist.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
