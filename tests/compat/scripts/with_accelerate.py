"""A loop for Accelerate, with a scheduler, a step counter of its own and a save on the main process."""

import faults
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def train():
    accelerator = Accelerator()
    torch.manual_seed(0)
    x = torch.randn(96, 4)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 8)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    step = 0
    for _ in range(faults.STEPS // len(loader)):
        for inputs, targets in loader:
            loss = (model(inputs) - targets).square().mean()
            faults.in_pass(step)
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            faults.after_step(step)
            step += 1
    if accelerator.is_main_process:
        torch.save(accelerator.unwrap_model(model).state_dict(), "weights.pt")


train()
