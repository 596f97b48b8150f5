"""A LightningModule with state that nobody has named: a counter, a list, a metric, a callback's best score.

stateful.py DEVICES
"""

import json
import os
import sys
import time
from pathlib import Path

os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the fork server imports nothing after this line

import lightning as L
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassF1Score

from tests.support.frameworks import die_at


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
        self.f1, self.calls, self.rows, self.ends = MulticlassF1Score(3), 0, [], 0

    def training_step(self, batch, batch_idx):
        self.calls += 1
        logits = self.net(batch[0])
        loss = F.cross_entropy(logits, batch[1]) * (1 + 1 / (1 + self.current_epoch))
        self.f1(logits, batch[1])
        self.log("f1", self.f1, on_step=False, on_epoch=True)
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        self.log("first", loss, on_step=False, on_epoch=True)
        return loss

    def on_train_batch_end(self, outputs, batch, batch_idx):
        die_at(self.global_step)

    def on_train_epoch_end(self):
        self.log("seconds", time.perf_counter())
        self.rows.append({name: float(self.trainer.callback_metrics[name]) for name in ("f1", "loss", "first")})

    def on_train_end(self):
        self.ends += 1

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.2, momentum=0.5)


L.seed_everything(3)
module, x = Module(), torch.randn(52, 4)
quiet = dict.fromkeys(["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False)
trainer = L.Trainer(max_steps=16, accumulate_grad_batches=2, accelerator="cpu", devices=int(sys.argv[1]), **quiet)
trainer.fit(module, DataLoader(TensorDataset(x, x[:, :3].argmax(1)), 4, shuffle=True))
if trainer.is_global_zero:
    weights = [one.flatten().tolist() for one in module.parameters()]
    Path("result.json").write_text(json.dumps([module.rows, module.calls, module.ends, weights]))
