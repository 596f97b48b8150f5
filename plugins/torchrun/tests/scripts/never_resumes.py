"""A script without code to resume. It saves every third step in the way that it is given, and fails once."""

import os
import subprocess
import sys
from pathlib import Path

import torch

way, fails_at = sys.argv[1], int(sys.argv[2])
weight = torch.nn.Parameter(torch.rand(4, generator=torch.Generator().manual_seed(os.getpid())))
optimizer = torch.optim.SGD([weight], lr=0.1)
for step in range(1, 10):
    weight.sum().backward()
    optimizer.step()
    with open("log", "a") as log:
        print(step, file=log)
    if step % 3 == 0:
        state = {"step": torch.tensor(step)}
        if way == "torch":
            torch.save(state, "last")
        elif way == "safetensors":
            from safetensors.torch import save_file

            save_file(state, "last")
        else:
            torch.save(state, "new")
            subprocess.run("mv new last", shell=True, check=True) if way == "shell" else os.replace("new", "last")
    if step == fails_at and not Path("failed").exists():
        Path("failed").write_bytes(Path("last").read_bytes() if step >= 3 else b"nothing")
        raise OSError("the data server does not answer")
