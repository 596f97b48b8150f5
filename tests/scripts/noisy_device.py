"""Attention in bfloat16 on the noisy simulated device. Softmax cancels the key's bias, so its gradient is only noise.

The argument "contrastive" selects in-batch negatives. DEVICES: the folder of a fake host. GATE=FILE: step 15 waits
until that file exists. NAN=STEP: that step's loss is NaN. CORRUPT=STEP: that step changes a small tensor on all
workers.
FLIP=WORKER:STEP does that on one worker.
"""

import os
import sys
import time

os.environ["ORCH_FAKE_DEVICES"] = os.environ.get("DEVICES", "")  # a sandbox drops orch's own variables

import torch
import torch.nn.functional as F
from torch import nn

import orch_core as orch
from orch_testing import fake_device

fake_device.install(noisy=True)
run = orch.init()
model = nn.ModuleDict({name: nn.Linear(32, 32) for name in ("query", "key", "value")}).to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
run.prepare(model, optimizer)
data = torch.utils.data.TensorDataset(torch.randn(400, 5, 32))
gate = os.environ.get("GATE")

for _ in run.epochs(steps=30):
    for (x,) in run.loader(data, batch_size=8 * torch.fake.device_count()):  # as the Trainer does
        step = run.step
        optimizer.zero_grad()
        with torch.autocast(fake_device.NAME, torch.bfloat16):
            y = ((model.query(x) @ model.key(x).mT).softmax(-1) @ model.value(x)).float()
        if "contrastive" in sys.argv:
            loss = F.cross_entropy(y.mean(1) @ x.mean(1).T, torch.arange(len(x)).to(run.device))
        else:
            loss = F.mse_loss(y, x) * (torch.nan if str(step) == os.environ.get("NAN") else 1)
        run.log(loss=loss)
        loss.backward()
        optimizer.step()
        if str(step) == os.environ.get("CORRUPT") or f"{os.environ.get('ORCH_WORKER')}:{step}" == os.environ.get(
            "FLIP"
        ):
            model.query.bias.detach().mul_(1.2)
        while gate and step == 15 and not os.path.exists(gate):
            time.sleep(0.02)
