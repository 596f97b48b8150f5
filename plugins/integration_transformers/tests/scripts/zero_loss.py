"""A Trainer whose loss is exactly 0 but has a gradient, as a policy's surrogate loss can.

The ranks have different numbers of tokens. With the argument `tokens` the loss is a mean over those of all ranks, and
with `ranks` it ignores `num_items_in_batch`.
"""

import json
import os
import sys
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments


class Model(torch.nn.Linear):
    def forward(self, x, labels, **_):
        return (super().forward(x) - labels)[labels != -100].square()


class Surrogate(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        errors = model(**inputs)
        loss = errors.sum() / (num_items_in_batch if sys.argv[1] == "tokens" else len(errors))
        return loss - loss.detach()


torch.manual_seed(3)
model = Model(3, 8)
rows = [{"x": torch.randn(3), "labels": torch.where(torch.arange(8) <= row, 1, -100)} for row in range(8)]
args = TrainingArguments(
    "out", per_device_train_batch_size=1, max_steps=4, learning_rate=0.1, optim="sgd", save_strategy="no",
    report_to="none", disable_tqdm=True, use_cpu=True, ddp_backend="gloo" if "WORLD_SIZE" in os.environ else None,
)  # fmt: skip
trainer = Surrogate(model, args, train_dataset=rows)
trainer.train()
if trainer.is_world_process_zero():
    Path("result.json").write_text(json.dumps(model.weight.tolist()))
