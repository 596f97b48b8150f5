"""A training whose checkpoint folder, the first argument, turns into a file before the last step.

With BLOCKS_COPY, the folder for local copies does so too. With STOP_AT, the script stops at that step, and then changes
a frozen weight, as merging an adapter does.
"""

import ctypes
import os
import sys
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing.polling import wait_until

STEPS = 8
AT_FDCWD, RENAME_EXCHANGE = -100, 2


def turn_into_file(folder):
    """Move `folder` away and put a file there, atomically, because a checkpoint's writer would create it again."""
    folder.mkdir(exist_ok=True)
    (away := folder.with_name("away")).touch()
    if ctypes.CDLL(None, use_errno=True).renameat2(AT_FDCWD, bytes(folder), AT_FDCWD, bytes(away), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), f"{folder} cannot be exchanged with a file")


run = orch.init()
model = torch.nn.Sequential(torch.nn.Linear(4, 100_000).requires_grad_(False), torch.nn.Linear(100_000, 2))
if os.environ.get("SHARDED"):
    fully_shard(model, mesh=run.mesh())
optimizer = torch.optim.AdamW(model[1].parameters())
run.prepare(model, optimizer)
store, stop_at = Path(sys.argv[1]), int(os.environ.get("STOP_AT", "0"))
for _ in run.epochs(1):
    for (x,) in run.loader(TensorDataset(torch.arange(STEPS * 16.0).view(-1, 4).sin()), batch_size=4):
        if run.is_main and run.step == (stop_at or STEPS) - 1 and not store.with_name("repaired").exists():
            if os.environ.get("BLOCKS_COPY") and store.is_dir():
                wait_until(lambda: any(store.glob("*/*/manifest.json")), "an earlier checkpoint", timeout_s=60)
            if not store.is_file():  # a pass may be repeated
                turn_into_file(store)
            if os.environ.get("BLOCKS_COPY"):
                Path(os.environ["ORCH_HOME"], "live", "unsent").touch()
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if run.step + 1 == stop_at:
            run.stop()
if stop_at:
    model[0].weight.data.zero_()
