"""A script without orch and without a seed, for the framework that the first argument names.

"long" trains for too long to run whole, "timed" names the output folder by the time, and an absolute path names a
file that the script's last line creates. With "devices", Lightning starts two processes itself.
"""

import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

framework = sys.argv[1]
has = set(sys.argv[2:]).__contains__
EPOCHS = 1000 if has("long") else 3


class Net(torch.nn.Module):
    config = None  # the Trainer reads it for the model card

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 1))

    def forward(self, x):
        noisy = x + 0.1 * torch.randn_like(x) if has("noise") else x
        return {"loss": F.mse_loss(self.layers(noisy), x.sum(1, keepdim=True))}


def rows():
    return [{"x": row} for row in torch.randn(256, 8, generator=torch.Generator().manual_seed(1))]


def folder():
    return time.strftime("out-%H-%M-%S") if has("timed") else "out"


def with_trainer():
    from transformers import Trainer, TrainingArguments

    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "save_total_limit": 2, "logging_steps": 2}
    args = TrainingArguments(
        folder(), per_device_train_batch_size=16, learning_rate=0.01, num_train_epochs=EPOCHS, use_cpu=True, **options
    )
    args.push_to_hub = has("push")
    trainer = Trainer(Net(), args, train_dataset=rows(), eval_dataset=rows()[:16])
    trainer.train()
    trainer.save_model()
    trainer.save_state()


def with_accelerate():
    from accelerate import Accelerator

    accelerator, net = Accelerator(gradient_accumulation_steps=2), Net()
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(rows(), 8, shuffle=True))
    for _ in range(EPOCHS):
        net.train()
        for batch in loader:
            with accelerator.accumulate(net):
                loss = net(**batch)["loss"]
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            accelerator.log({"loss": loss.item()})
        accelerator.save_state("out")


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def validation_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("validation", loss)
            self.log("reduced", loss, sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    from lightning.pytorch.loggers import CSVLogger

    logger = CSVLogger(folder())
    options = {"devices": 2, "accelerator": "cpu"} if has("devices") else {}
    trainer = lightning.Trainer(
        max_epochs=EPOCHS, enable_progress_bar=False, logger=logger, log_every_n_steps=3, **options
    )
    trainer.fit(Module(), DataLoader(rows(), 16, shuffle=True), DataLoader(rows()[:32], 16))


{"trainer": with_trainer, "accelerate": with_accelerate, "lightning": with_lightning}[framework]()
if Path(sys.argv[-1]).is_absolute():
    Path(sys.argv[-1]).touch()
