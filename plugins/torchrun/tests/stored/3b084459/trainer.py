"""A Trainer of 12 steps with dropout, and a callback whose state the Trainer's own checkpoints lack.

Commit 3b084459 wrote `trainer/` beside this script with ``orch torchrun --job old --nproc-per-node 2 --autosave saves
trainer.py``, which got SIGTERM while it paused. `result.json` there is from an undisturbed run.
"""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from torch import nn


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2), nn.Tanh(), nn.Linear(4, 1))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


class MovingAverage(transformers.TrainerCallback):
    def __init__(self):
        self.mean = torch.zeros(4)

    def on_step_end(self, args, state, control, model, **_):
        self.mean.lerp_(model.layers[3].weight.detach()[0], 0.1)
        print(f"step {state.global_step}\n", end="", flush=True)
        while state.global_step == 5 and Path("pause").exists():
            time.sleep(0.1)


torch.manual_seed(0)
rows = [{"x": row, "labels": row[:1]} for row in torch.randn(32, 4)]
model, average = Model(), MovingAverage()
arguments = transformers.TrainingArguments(
    "output",
    max_steps=12,
    per_device_train_batch_size=2,
    learning_rate=0.05,
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
)
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[average]).train()
if dist.get_rank() == 0:
    values = [*model.layers[0].weight.flatten().tolist(), *average.mean.tolist()]
    Path("result.json").write_text(json.dumps(values), encoding="utf-8")
dist.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
