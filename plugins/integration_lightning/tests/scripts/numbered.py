"""A script that takes the next free number for its folder and its checkpoints, and links `runs/latest` to that folder.

It shuffles after drawing as many random numbers as its run's number. `best` gets the best checkpoint's path.
"""

import os
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from orch_runtime.api.training import current
from tests.support.frameworks import die_at


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        die_at(self.global_step)
        if str(self.global_step) == os.environ.get("STOP_AT"):
            current().stop()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def take_number():
    while True:
        number = len([*Path("runs").glob("[0-9]")])
        try:
            os.makedirs(f"runs/{number}")
        except FileExistsError:
            continue
        os.symlink(str(number), f"runs/next-{number}")
        os.replace(f"runs/next-{number}", "runs/latest")
        return number


number = take_number()
lightning.seed_everything(0)
module = Net()
loader = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=4, shuffle=True)
torch.rand(number)
saver = ModelCheckpoint(f"runs/{number}", f"run{number}-{{epoch}}")
if "SAVES_ALL" in os.environ:
    saver = ModelCheckpoint("saves", "{epoch}", save_top_k=-1)
lightning.Trainer(max_epochs=4, logger=False, callbacks=[saver]).fit(module, loader)
Path("best").write_text(saver.best_model_path)
