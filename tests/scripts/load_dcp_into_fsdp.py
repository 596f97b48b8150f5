"""A plain FSDP script for torchrun: it loads the DCP folder in its first argument, and saves it whole in the second."""

import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from sharded_odd_shapes import Model
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
model = fully_shard(Model(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters())
state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
dcp.load(state, checkpoint_id=sys.argv[1])
set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])


def whole(tensors):
    return {name: value.full_tensor() if hasattr(value, "full_tensor") else value for name, value in tensors.items()}


held = {index: whole(values) for index, values in optimizer.state_dict()["state"].items()}
loaded = {"model": whole(model.state_dict()), "optimizer": held}
if dist.get_rank() == 0:
    torch.save(loaded, sys.argv[2])
