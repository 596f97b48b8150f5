"""A project for LightningCLI, with a batch that depends on the world size and a hook that saves on rank 0."""

import json
import os
import socket
from pathlib import Path

import lightning as L
import torch
from kill_points import reach
from lightning.pytorch import loggers
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.utilities import rank_zero_only
from torch.utils.data import DataLoader, DistributedSampler
from torchmetrics import MeanMetric


class Unsized:
    def __iter__(self):
        return ([*range(first, first + 8)] for first in range(0, 32, 8))


class Module(L.LightningModule):
    def __init__(self, batch: int = 8, sampler: str = "", norm: bool = False):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4) if norm else torch.nn.Tanh())
        self.data, self.seen, self.mean = torch.randn(32, 4), [], MeanMetric()

    def train_dataloader(self):
        if self.hparams.sampler == "unsized":
            return DataLoader(self.data, batch_sampler=Unsized())
        own = DistributedSampler(self.data, self.trainer.world_size, self.global_rank, seed=5)
        size = self.hparams.batch // self.trainer.world_size
        return DataLoader(self.data, size, sampler=own if self.hparams.sampler else None)

    def training_step(self, x, index):
        loss = (self.net(x) - x).square().mean()
        self.log("loss", loss, sync_dist=True)
        self.mean(loss)
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        return loss

    def on_train_batch_end(self, *_):
        self.seen.append(self.global_step)
        reach(f"step-{self.global_step}")

    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            reach(f"save-{self.current_epoch}")
            torch.save([self.state_dict(), self.seen], f"out/epoch{self.current_epoch}.pt")
        self.seen.clear()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Saves(L.Callback):
    @rank_zero_only
    def on_train_epoch_end(self, trainer, module):
        torch.save(module.state_dict(), f"out/decorated{trainer.current_epoch}.pt")


class Trainer(L.Trainer):
    def __init__(self, logger: bool = True, **options):
        chosen = [loggers.CSVLogger("out", version="fixed")]
        if os.environ.get("TRACKERS"):
            sink = f"http://127.0.0.1:{closed.getsockname()[1]}"  # in place of W&B's default addresses
            os.environ.update(
                {f"WANDB_{kind}_DIR": os.getcwd() for kind in ("CACHE", "CONFIG", "DATA")}, WANDB_BASE_URL=sink
            )
            quiet = dict.fromkeys(("x_disable_stats", "x_disable_meta", "x_disable_machine_info", "disable_git"), True)
            wandb = loggers.WandbLogger(offline=True, settings=quiet | {"x_stats_coreweave_metadata_base_url": sink})
            chosen += [loggers.TensorBoardLogger("out"), loggers.MLFlowLogger(tracking_uri=None), wandb]
        super().__init__(logger=chosen, **options)


closed = socket.socket()
closed.bind(("127.0.0.1", 0))
defaults = {
    "callbacks": [Saves()],
    "max_epochs": 3,
    "log_every_n_steps": 1,
    "accelerator": "cpu",
    "enable_progress_bar": False,
}
trainer = LightningCLI(Module, trainer_class=Trainer, trainer_defaults=defaults, seed_everything_default=1).trainer
if os.environ.get("TRACKERS") and trainer.is_global_zero:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    found = {
        "tensorboard": [
            (one.step, one.value) for one in EventAccumulator(trainer.loggers[1].log_dir).Reload().Scalars("loss")
        ],
        "mlflow": [
            [[*map(float, row.split()[1:])] for row in file.read_text().splitlines()]
            for file in Path("mlruns").rglob("metrics/loss")
        ],
        "wandb runs": len({file.name for file in Path("wandb").glob("offline-*/*.wandb")}),
    }
    Path("out/trackers.json").write_text(json.dumps(found, indent=1))
