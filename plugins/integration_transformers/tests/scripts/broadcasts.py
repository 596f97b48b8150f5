"""An Accelerate loop whose main process chooses the learning rate and the end, and broadcasts them."""

import os
import signal
import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import broadcast, broadcast_object_list
from torch.utils.data import DataLoader

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
points = torch.randn(24, 5)
model = torch.nn.Linear(5, 5)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(points, 6))
for epoch in range(5):
    factor = [1.0]
    if "at the top" in sys.argv:
        factor = [2.0 if epoch == 2 and os.environ["RANK"] == "0" else 1.0]
        broadcast_object_list(factor)
    for x in loader:
        accelerator.backward((model(x) - x).square().mean() * factor[0])
        optimizer.step()
        optimizer.zero_grad()
    score = torch.zeros(())
    is_done = [False, None]
    if accelerator.is_main_process:
        if epoch == 1 and "dies" in sys.argv and os.environ["ORCH_WORKER"] == "w0.1":
            os.kill(os.getpid(), signal.SIGKILL)
        score = (model(points) - points).detach().square().mean()
        is_done = [epoch == 2, Path("result.pt")]
        torch.save(model.state_dict(), "result.pt")
        broadcast(score)
    else:
        broadcast(score)
    optimizer.param_groups[0]["lr"] = 0.2 * score.item()
    if broadcast_object_list(is_done)[0]:
        break
    assert is_done[1] == Path("result.pt")
