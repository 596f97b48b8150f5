"""A model with 4 MB of frozen weights in each process, which trains until the file $STOP exists. Its arguments:

sharded   shards the model between two processes
device    uses the simulated device
drops     stalls the transfer of the state to a joiner until that is dropped
writes    makes the last process of a joiner change a frozen weight before its state is installed
"""

import os
import sys
import time

import torch
import torch._dynamo
from torch import nn
from torch.distributed.fsdp import fully_shard

import orch_core as orch
from orch_runtime.protocol.worker import catch_up
from orch_runtime.worker.sharded.local_shards import local
from orch_runtime.worker.state import state_difference
from orch_runtime.worker.view import state_sender
from orch_testing import fake_device

state_difference.LIVE_FROM = state_difference.THREADS_FROM = 1 << 20  # so that this model counts as large
if "device" in sys.argv and not torch.accelerator.is_available():
    fake_device.install()
torch.use_deterministic_algorithms(True)
run = orch.init()
model = nn.Linear(200, 2)
model.base = nn.Parameter(torch.ones(2_000_000 if "sharded" in sys.argv else 1_000_000), requires_grad=False)
if "sharded" in sys.argv:
    fully_shard(model, mesh=run.mesh()["dp"])
if "drops" in sys.argv:
    catch_up.KEPT_RESULTS = 3
    state_sender._Feed._send = lambda feed, _: feed._receive(1)
model.to(run.device)
optimizer = torch.optim.SGD([model.weight, model.bias], 1e-3)
run.prepare(model, optimizer)
data = torch.utils.data.TensorDataset(torch.randn(24_000, 200))
is_last_rank = "sharded" not in sys.argv or os.environ["ORCH_LOCAL_RANK"] == "1"
for _ in run.epochs(1):
    if "writes" in sys.argv and run.step and is_last_rank:
        local(model.base.detach())[0] += 1
    for (x,) in run.loader(data, batch_size=12):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if os.path.exists(os.environ["STOP"]):
            run.stop()
        if run._session.steps.work.passes:  # a joiner catches up without pauses
            time.sleep(0.1)
