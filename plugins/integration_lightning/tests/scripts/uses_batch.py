"""A callback that scales each batch in place if it is a tensor. With the argument `catches` it ignores all errors."""

import contextlib
import sys

import lightning
import torch


class Scale(lightning.Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        with contextlib.suppress(Exception if sys.argv[1] == "catches" else ()):
            if isinstance(batch, torch.Tensor):
                batch.mul_(2)


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


lightning.seed_everything(0)
trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, callbacks=[Scale()])
trainer.fit(Net(), torch.utils.data.DataLoader(torch.randn(8, 4), batch_size=4))
