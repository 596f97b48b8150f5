"""A Trainer script that writes to the first free folder `runs/N`, and stops its job in the first of them."""

import itertools
import os

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from orch_runtime.api.training import current


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Stops(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if number == 1 and state.global_step == 3:
            current().stop()


torch.manual_seed(0)
number = next(number for number in itertools.count(1) if not os.path.exists(f"runs/{number}"))
args = TrainingArguments(f"runs/{number}", max_steps=12, save_steps=2, report_to=[], use_cpu=True)
data = [{"x": x} for x in torch.randn(32, 4)]
Trainer(Net(4, 1), args, train_dataset=data, callbacks=[Stops()]).train()
