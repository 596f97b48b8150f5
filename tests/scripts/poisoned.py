"""Train a regression with BatchNorm on 36,000 samples, of which POISON=nan or POISON=huge spoils one.

The first argument chooses the loop: loader, stream, sharded, trainer or lightning.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import orch_core as orch

BAD, BATCH = 4242, int(os.environ.get("BATCH", "120"))

torch.manual_seed(0)
inputs = torch.randn(36_000, 20)
targets = inputs.sum(1, keepdim=True)
if os.environ.get("POISON") == "nan":
    inputs[BAD, 0] = torch.nan
elif os.environ.get("POISON") == "huge":
    targets[BAD] = 1e4
dataset = TensorDataset(inputs, targets)
network = nn.Sequential(nn.Linear(20, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 1))


def loss_of(x, y):
    """Return the loss. With KILL, the first worker that meets the spoilt sample dies."""
    if os.environ.get("KILL") and (x.isnan().any() or y.max() > 1e3) and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return F.mse_loss(network(x), y)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(dataset)


def own_loop(kind):
    run = orch.init()
    if kind == "sharded":
        from torch.distributed.fsdp import fully_shard

        fully_shard(network, mesh=run.mesh()["dp"])
    optimizer = torch.optim.AdamW(network.parameters(), lr=0.01)
    run.prepare(network, optimizer)
    for _ in run.epochs(1):
        for x, y in run.loader(Stream() if kind == "stream" else dataset, BATCH, shuffle=kind != "stream"):
            optimizer.zero_grad()
            loss_of(x, y).backward()
            optimizer.step()


def under_trainer():
    from transformers import Trainer, TrainingArguments

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network

        def forward(self, x, labels):
            return {"loss": loss_of(x, labels)}

    def collate(samples):
        return dict(zip(("x", "labels"), map(torch.stack, zip(*samples, strict=True)), strict=True))

    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "remove_unused_columns": False}
    arguments = TrainingArguments(
        "out", per_device_train_batch_size=BATCH, num_train_epochs=1, learning_rate=0.01, use_cpu=True, **quiet
    )
    Trainer(Model(), arguments, collate, dataset).train()


def under_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch):
            return loss_of(*batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=1, gradient_clip_val=1.0, gradient_clip_algorithm="value", **quiet)
    trainer.fit(Module(), DataLoader(dataset, BATCH, shuffle=True))


{"trainer": under_trainer, "lightning": under_lightning}.get(sys.argv[1], lambda: own_loop(sys.argv[1]))()
assert all(buffer.isfinite().all() for buffer in network.buffers())
