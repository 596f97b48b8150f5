"""An Accelerate loop whose main process keeps the best weights in memory. PADDING makes them too large to pass on."""

import copy
import os

import torch
from accelerate import Accelerator
from kill_points import reach


class Best:
    def __init__(self):
        self.score, self.weights = 99, copy.deepcopy(model.state_dict())

    def offer(self, score):
        if score < self.score:
            padding = torch.zeros(int(os.environ.get("PADDING", "0")))
            self.score, self.weights = score, {**copy.deepcopy(model.state_dict()), "padding": padding}


torch.manual_seed(0)
accelerator, model = Accelerator(), torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(16, 4), 8)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
best, scores, step = Best(), [], 0
for epoch in range(4):
    for x in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        reach(f"step-{step}")
    if accelerator.is_main_process:
        scores.append([1, 4, 3, 2][epoch])
        best.offer(scores[-1])
if accelerator.is_main_process:
    os.makedirs("out", exist_ok=True)
    torch.save([best.score, scores, best.weights], "out/best.pt")
