"""A loop over run.loader. Each argument switches on a fault, or something that only looks like one."""

import os
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

has = set(sys.argv[1:]).__contains__
run = orch.init()
data = TensorDataset(torch.randn(64 if has("short") else 256, 8), torch.randn(64 if has("short") else 256, 4))
norm = torch.nn.BatchNorm1d(16) if has("batch-norm") else torch.nn.Identity()
model = torch.nn.Sequential(
    torch.nn.Linear(8, 16), norm, torch.nn.Tanh(), torch.nn.Dropout(0.5), torch.nn.Linear(16, 4)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
numbers = (number for number in range(1, 1000))
private = np.random.default_rng(None if has("unseeded") else 0)
count = 0
if has("refuses") and os.path.exists("step-5.pt"):
    raise FileExistsError("the output folder is not empty")
if has("saves"):
    Path(f"{time.time()}-{os.getpid()}.log").write_text(time.ctime())
for _ in run.epochs(1 if has("short") else 5, loss_per_shard=has("contrastive")):
    for x, y in run.loader(data, batch_size=16, shuffle=True):
        optimizer.zero_grad()
        out = model(x + 0.05 * torch.randn_like(x) if has("noise") else x)
        loss = F.cross_entropy(out @ y.T, torch.arange(len(x))) if has("contrastive") else F.mse_loss(out, y)
        if has("counter") or has("iterator"):
            loss = loss * min(1.0, (count + 1) / 20)
        if has("logged-sum"):
            run.log(positive=(out > 0).sum())
        run.log(clock_time=time.time())
        loss.backward()
        if has("generator"):
            model[0].weight.grad += 0.01 * torch.from_numpy(private.standard_normal((16, 8))).float()
        optimizer.step()
        count = next(numbers) if has("iterator") else count + 1
        if has("betas") and run.step >= 17:  # the kill precedes the first item, and the stop follows it
            optimizer.param_groups[0]["betas"] = (1 - 1 / (next(numbers) + 1), 0.999)
        if has("saves") and run.step >= 5:
            run.save(f"step-{run.step}.pt", [model.state_dict(), optimizer.state_dict(), time.time()])
            if has("main-only") and run.is_main:
                torch.save(model.state_dict(), f"main-{run.step}.pt")
            if has("first-process") and os.environ.get("ORCH_WORKER", "w0.1") == "w0.1":
                torch.save(model.state_dict(), f"first-{run.step}.pt")
        if has("break") and run.step % 3 == 0:
            break
run.save("model.pt", model.state_dict())
