"""Mixed precision, dropout and BatchNorm on the machine's accelerator, or else on one without hardware.

PRECISION: float16 (with a GradScaler, the default), bfloat16 or float32. FAILS=w1.1:5: the device of that worker
reports an error in that step. GATE=FILE: step 15 waits until that file exists.
"""

import os
import time

os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # under plain Python; `orch run` sets it

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing import fake_device

if not torch.accelerator.is_available():
    fake_device.install()
torch.use_deterministic_algorithms(True)
torch.utils.deterministic.fill_uninitialized_memory = False

run = orch.init()
precision = os.environ.get("PRECISION", "float16")
failing, _, step = os.environ.get("FAILS", ":").partition(":")
gate = os.environ.get("GATE", "")
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randn(96, 6, generator=g), torch.randint(0, 3, (96,), generator=g))
model = torch.nn.Sequential(
    torch.nn.Linear(6, 10), torch.nn.BatchNorm1d(10), torch.nn.ReLU(), torch.nn.Dropout(0.2), torch.nn.Linear(10, 3)
).to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scaler = torch.amp.GradScaler(run.device.type, init_scale=256.0, enabled=precision == "float16")
run.prepare(model, optimizer, scaler)

for _ in run.epochs(int(os.environ.get("EPOCHS", "5"))):
    for batch in run.batches(data, batch_size=24):
        for x, y in batch:
            with torch.autocast(run.device.type, getattr(torch, precision), enabled=precision != "float32"):
                loss = F.cross_entropy(model(x), y)
            scaler.scale(loss).backward()
            run.log(loss=loss)
            if failing == os.environ.get("ORCH_WORKER", "nobody") and run.step == int(step):
                raise torch.AcceleratorError("CUDA error: unspecified launch failure")
            while gate and run.step == 15 and not os.path.exists(gate):
                time.sleep(0.02)
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
