"""A LightningModule that logs in every way, and writes what its logger has received as orch's curves should have it."""

import json
import os
import sys
from pathlib import Path

import lightning as L
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

from tests.support.frameworks import die_at

OF_STEPS = ("train_loss_step", "logit", "norm", "sometimes", "lr-SGD")


class Curves(L.pytorch.loggers.Logger):
    name, version = "curves", 0

    def __init__(self):
        self.points = {}

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step=None):
        for name, value in metrics.items():
            if name == "epoch" or (name == "sometimes" and value != step):  # Lightning repeats the last value
                continue
            column, row = (name, step) if name in OF_STEPS else (f"eval/{name}", trainer.global_step)
            self.points.setdefault(column.removesuffix("_step"), {})[row] = value


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.accuracy = torch.nn.Linear(4, 3), MulticlassAccuracy(3)

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        loss = F.cross_entropy(logits, batch[1])
        self.log("train_loss", loss, on_step=True, on_epoch=True)
        self.log_dict({"logit": logits.mean()})
        return loss

    def on_before_optimizer_step(self, optimizer):
        self.log("norm", self.net.weight.grad.norm())
        if self.global_step % 4 == 1:
            self.log("sometimes", float(self.global_step))

    def on_train_batch_end(self, *_):
        die_at(self.global_step)

    def on_train_epoch_end(self):
        self.log("weight", self.net.weight.norm())

    def validation_step(self, batch, batch_idx):
        self.accuracy.update(self.net(batch[0]), batch[1])
        self.log_dict({"val_loss": F.cross_entropy(self.net(batch[0]), batch[1]), "val_acc": self.accuracy})

    def test_step(self, batch, batch_idx):
        self.log("test_loss", F.cross_entropy(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.2)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


L.seed_everything(3)
module, x, logger, is_bare = Module(), torch.randn(48, 4), Curves(), sys.argv[1] == "no-logger"
data = TensorDataset(x, x[:, :3].argmax(1))
trainer = L.Trainer(
    max_epochs=3,
    accelerator="cpu",
    logger=False if is_bare and "ORCH_WORKER" in os.environ else logger,
    callbacks=[] if is_bare else [L.pytorch.callbacks.LearningRateMonitor("step")],
    log_every_n_steps=1,
    val_check_interval=0.5,
    accumulate_grad_batches=2 if is_bare else 1,
    enable_progress_bar=False,
    enable_checkpointing=False,
)
trainer.fit(module, DataLoader(data, 4 if is_bare else 8, shuffle=True), DataLoader(data, 10))
trainer.test(module, DataLoader(data, 10))
if trainer.is_global_zero:
    Path("result.json").write_text(json.dumps(logger.points))
