"""An Accelerate loop whose main process chooses the learning rate and the end, and broadcasts them."""

import os
import signal
import sys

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
    for x in loader:
        accelerator.backward((model(x) - x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    score = torch.zeros(())
    is_done = [False]
    if accelerator.is_main_process:
        if epoch == 1 and "dies" in sys.argv and os.environ["ORCH_WORKER"] == "w0.1":
            os.kill(os.getpid(), signal.SIGKILL)
        score = (model(points) - points).detach().square().mean()
        is_done = [epoch == 2]
        torch.save(model.state_dict(), "result.pt")
    optimizer.param_groups[0]["lr"] = 0.2 * broadcast(score).item()
    if broadcast_object_list(is_done)[0]:
        break
