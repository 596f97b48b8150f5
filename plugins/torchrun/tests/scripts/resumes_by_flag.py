"""A script that resumes only with `resume=PATH`. It dies once while it saves, and waits once to be stopped."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
path = "".join(sys.argv[1:]).removeprefix("resume=")
with open(f"starts-{dist.get_rank()}", "a") as starts:
    print(path, file=starts)
dist.barrier()
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
for step in range(int(Path(path).read_text()) + 1 if path else 1, 7):
    optimizer.step()
    if dist.get_rank() == 0:
        with open(f"my out/{step}.pt", "w") as file:
            if step == 3 and not path:
                signal.raise_signal(signal.SIGKILL)
            file.write(str(step))
        if step == 4:
            Path("waits").touch()
            signal.pause()
    dist.barrier()
os._exit(0)  # gloo sometimes deadlocks while the interpreter ends
