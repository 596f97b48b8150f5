"""A LightningModule with six steps in an epoch. With the argument "stream" it reads an IterableDataset."""

import json
import sys
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader, IterableDataset
from torchmetrics import MeanAbsoluteError

logged = {}


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line, self.error = torch.nn.Linear(3, 1), MeanAbsoluteError()

    def training_step(self, batch, index):
        found = self.line(batch[0])
        loss = torch.nn.functional.mse_loss(found, batch[1])
        self.error(found, batch[1])
        self.log("loss", loss, on_step=False, on_epoch=True)
        self.log("error", self.error, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        self.log("validation_loss", torch.nn.functional.mse_loss(self.line(batch[0]), batch[1]))

    def on_train_epoch_end(self):
        if self.current_epoch:  # the checkpoints are from the second epoch
            logged[self.global_step] = {name: float(value) for name, value in self.trainer.callback_metrics.items()}

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5), "interval": "step"}]


torch.manual_seed(0)
rows = [(x, x.sum(0, keepdim=True).sin()) for x in torch.randn(52, 3)]
module = Module()
trainer = lightning.Trainer(
    accelerator="cpu",
    max_epochs=4,
    accumulate_grad_batches=2,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
data = DataLoader(Stream(rows[:44]), 4) if "stream" in sys.argv else DataLoader(rows[:44], 4, shuffle=True)
trainer.fit(module, data, DataLoader(rows[44:], 4))
result = {
    "weights": [one.tolist() for one in module.parameters()],
    "steps": [trainer.global_step, trainer.current_epoch, trainer.fit_loop.epoch_loop.batch_idx],
    "logged": logged,
}
if "stream" not in sys.argv:  # the checkpoints do not say how many batches a stream's earlier epochs had
    result["batches"] = trainer.fit_loop.total_batch_idx
Path("result.json").write_text(json.dumps(result))
