"""A Trainer with six steps in an epoch. With the argument "stream" it reads an IterableDataset."""

import json
import sys
from pathlib import Path

import torch
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainingArguments


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(3, 1)

    def forward(self, x, labels):
        return {"loss": torch.nn.functional.mse_loss(self.line(x).squeeze(1), labels)}


torch.manual_seed(0)
rows = [{"x": x, "labels": x.sum().sin()} for x in torch.randn(52, 3)]
arguments = TrainingArguments(
    "out",
    max_steps=18,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    learning_rate=0.05,
    logging_steps=5,
    eval_strategy="epoch",
    save_strategy="no",
    report_to=[],
    use_cpu=True,
    disable_tqdm=True,
)
data = Stream(rows[:44]) if "stream" in sys.argv else rows[:44]
trainer = Trainer(Model(), arguments, train_dataset=data, eval_dataset=rows[44:])
trainer.train()
names = ("step", "loss", "grad_norm", "learning_rate", "eval_loss", "train_loss")
result = {
    "weights": [one.tolist() for one in trainer.model.parameters()],
    "steps": trainer.state.global_step,
    "history": [{name: row[name] for name in names if name in row} for row in trainer.state.log_history],
}
Path("result.json").write_text(json.dumps(result))
