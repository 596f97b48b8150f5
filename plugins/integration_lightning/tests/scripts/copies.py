"""Pickles and copies a Trainer and its parts, in `on_train_end` and after `fit`. Its batch hook ignores the batch."""

import copy

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from tests.support.copies import record_copies


class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.randn(16, 4), batch_size=4)

    def val_dataloader(self):
        return DataLoader(torch.randn(8, 4), batch_size=4)


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def validation_step(self, batch, _):
        self.log("error", self.layer(batch).square().mean())

    def on_train_batch_end(self, outputs, batch, index):
        self.log("index", float(index), on_epoch=True)

    def on_train_end(self):
        AT_END.update({"module at the end": copy.deepcopy(self), "logger at the end": copy.deepcopy(self.logger)})

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]


AT_END = {}
lightning.seed_everything(0)
module = Net()
data = Data()
trainer = lightning.Trainer(
    max_epochs=1, logger=CSVLogger("out"), callbacks=[EarlyStopping("error")], precision="bf16-true"
)
trainer.fit(module, data)
copy.deepcopy(trainer).validate(module, data)
record_copies(
    {
        "trainer": trainer,
        "module": module,
        "data": data,
        "callbacks": trainer.callbacks,
        "logger": trainer.logger,
        "optimizer": trainer.optimizers[0],
        "scheduler": trainer.lr_scheduler_configs[0].scheduler,
        "training loader": trainer.train_dataloader,
        "validation loader": trainer.val_dataloaders,
        **AT_END,
    }
)
