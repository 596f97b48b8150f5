"""A Trainer with a library's logger, which keeps its rows in memory."""

import json
from collections import defaultdict
from pathlib import Path

import lightning as L
import torch
from lightning.pytorch.loggers import Logger
from lightning.pytorch.utilities import rank_zero_only
from torch.utils.data import DataLoader

from tests.support.frameworks import die_at


class InMemory(Logger):
    __module__ = "json"  # orch treats the class as a library's
    name, version = "memory", 0

    def __init__(self):
        self.history = defaultdict(list)

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step=None):
        if not getattr(rank_zero_only, "ra" + "nk"):  # as in a library, whose source orch does not search
            self.history["loss"].append([step, metrics["loss"]])


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 4)

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := (self.net(batch) - batch).square().mean())
        return loss

    def on_train_batch_end(self, outputs, batch, batch_idx):
        die_at(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.2)


L.seed_everything(3)
quiet = dict.fromkeys(["enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False)
trainer = L.Trainer(max_steps=12, accelerator="cpu", logger=InMemory(), log_every_n_steps=1, **quiet)
trainer.fit(Module(), DataLoader(torch.randn(48, 4), 4))
if trainer.is_global_zero:
    Path("result.json").write_text(json.dumps(trainer.logger.history))
