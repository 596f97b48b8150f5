"""A callback that changes each batch in place, or sets a weight for each batch of a step. The argument says how."""

import contextlib
import os
import sys

import lightning
import torch
from kill_points import reach

FORM = sys.argv[1]


class Scale(lightning.Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        if isinstance(batch, torch.Tensor):
            batch.mul_(2 + index % 3)


class ScaleUnseen(lightning.Callback):
    """Its source does not show that it uses the batch."""

    def on_train_batch_start(self, *arguments):
        with contextlib.suppress(Exception if FORM == "catches" else ()):
            if isinstance(arguments[2], torch.Tensor):
                arguments[2].mul_(2)


class Weigh(lightning.Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        module.factor = 1 + index % 2


class WeighUnseen(lightning.Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        vars(module)["factor"] = 1 + index % 2


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.factor = 1

    def training_step(self, batch, index):
        reach(f"batch-{self.current_epoch}-{index}")
        return self.layer(batch).square().mean() * self.factor

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01, momentum=0.9)


CALLBACKS = {
    "scales and weighs": [Scale(), Weigh()],
    "weighs": [Weigh()],
    "weighs unseen": [WeighUnseen()],
    "raises": [ScaleUnseen()],
    "catches": [ScaleUnseen()],
}
lightning.seed_everything(0)
trainer = lightning.Trainer(
    max_epochs=2, accumulate_grad_batches=2, logger=False, enable_checkpointing=False, callbacks=CALLBACKS[FORM]
)
trainer.fit(model := Net(), torch.utils.data.DataLoader(torch.randn(28, 4), batch_size=4))
if trainer.is_global_zero:
    os.makedirs("out", exist_ok=True)
    torch.save(model.state_dict(), "out/weights.pt")
