"""A Trainer with the kind of `_prepare_inputs` that the argument names. It prints each update and its final weights."""

import sys

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}


class Prepares(Trainer):
    def _prepare_inputs(self, inputs):
        inputs = super()._prepare_inputs(inputs)
        return {**inputs, "x": 2 * inputs["x"] + (next(further) if sys.argv[1] == "reads" else 0)}


class Reports(TrainerCallback):
    def on_optimizer_step(self, *_, **__):
        print("has updated")


torch.manual_seed(0)
data, further = [{"x": x, "labels": int(x.sum() > 0)} for x in torch.randn(40, 4)], (x for x in torch.randn(99, 4))
args = TrainingArguments("out", max_steps=6, learning_rate=0.1, report_to="none", disable_tqdm=True, use_cpu=True)
model = Net(4, 2)
Prepares(model, args, train_dataset=data, callbacks=[Reports()]).train()
print("final weights", model.weight.flatten().tolist())
