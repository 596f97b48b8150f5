"""The campaign's training script for torchrun: ``train_ddp.py CONTROL PACE_S``.

It uses the files of train.py, resumes from its own checkpoint in CONTROL, and writes a digest of its weights there.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

control, pace_s = Path(sys.argv[1]), float(sys.argv[2])
name = "disturbed" if pace_s else "undisturbed"
checkpoint = control / f"{name}.pt"
dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 128), nn.GELU(), nn.Linear(128, 2))
optimizer = torch.optim.AdamW(model.parameters())
saved = [torch.load(checkpoint) if dist.get_rank() == 0 and checkpoint.exists() else None]
dist.broadcast_object_list(saved)  # a host that was cut off may still replace the file
step = 0
if saved[0] is not None:
    step, weights, moments = saved[0]
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
parallel = nn.parallel.DistributedDataParallel(model)
with (control / "steps").open("a", buffering=1) as steps:
    while step < int((control / "last").read_text()):
        x = torch.randn(8, 16, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
        nn.functional.cross_entropy(parallel(x), (x.prod(1) > 0).long()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if pace_s:
            time.sleep(2 * pace_s)
            steps.write(f"{time.time()} {step} {os.uname().nodename} {os.getpid()} w{os.environ['RANK']}\n")
        step += 1
        if dist.get_rank() == 0 and step % 20 == 0:
            temporary = control / f"{os.uname().nodename}.tmp"
            torch.save((step, model.state_dict(), optimizer.state_dict()), temporary)
            temporary.replace(checkpoint)
if dist.get_rank() == 0:
    digest = hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in model.state_dict().values()))
    (control / f"{name}.txt").write_text(f"{step} {digest.hexdigest()}")
dist.barrier()
os._exit(0)  # gloo can deadlock while the model is freed
