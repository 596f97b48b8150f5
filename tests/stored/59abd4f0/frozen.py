"""A model whose middle layer is frozen, trained for twelve steps. With the argument `sharded` it uses FSDP2.

The checkpoints beside this script are those of step 4, from
``orch run --job old --workers 2 --shards 2 --seed 7 --checkpoint-every 4 --sync NAME frozen.py``, and for `sharded`
from ``--procs-per-worker 2 frozen.py sharded``. Each `result.json` is from the end of that uninterrupted job.
"""

import json
import sys
from pathlib import Path

import torch
from torch import nn

import orch_core as orch

run = orch.init()
torch.manual_seed(0)
inputs = torch.randn(96, 24)
data = torch.utils.data.TensorDataset(inputs, inputs[:, :4].sum(1, keepdim=True).sin())
model = nn.Sequential(nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 8), nn.Tanh(), nn.Linear(8, 1))
model[2].requires_grad_(False)
if "sharded" in sys.argv:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=run.mesh()["dp"])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
losses = []
run.prepare(model, optimizer)
run.keep(losses=losses)
loader = run.loader(data, batch_size=16)
for _ in run.epochs(2):
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        run.log(loss=loss)
        loss.backward()
        optimizer.step()
        losses.append(loader.means["loss"])
if run.is_main:
    Path("result.json").write_text(json.dumps({"losses": losses}))
