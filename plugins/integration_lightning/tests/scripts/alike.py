"""Train small models with settings of many kinds, each in a process of its own, as a script has it and on orch.

    alike.py FRAMEWORK NAME...

Prints what came out, as JSON: {NAME: [plain, on orch]}.
"""

import importlib
import json
import os
import sys
import tempfile
from functools import partial

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, get_worker_info
from torchmetrics import MetricCollection
from torchmetrics.classification import MulticlassAccuracy, MulticlassAUROC, MulticlassF1Score

from orch_integration_lightning.plugin import adopt

framework, *names = sys.argv[1:]
L = importlib.import_module(framework)
ModelCheckpoint = importlib.import_module(f"{framework}.callbacks").ModelCheckpoint


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 3))
        self.rows = []

    def training_step(self, batch, batch_idx):
        x, y = batch
        loss = F.cross_entropy(self.net(x), y)
        self.log("train_loss", loss, on_step=False, on_epoch=True)
        self.log("samples", float(len(x)), on_step=False, on_epoch=True, reduce_fx="sum")
        return loss

    def validation_step(self, batch, batch_idx):
        x, y = batch
        self.log("val_loss", F.cross_entropy(self.net(x), y))

    def on_train_epoch_end(self):
        metrics = {name: float(value) for name, value in self.trainer.callback_metrics.items()}
        self.rows.append({"epoch": self.current_epoch, "step": self.global_step, **metrics})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3, momentum=0.9)


class WithMetrics(Model):
    def __init__(self):
        super().__init__()
        self.seen = MetricCollection([MulticlassAccuracy(3), MulticlassF1Score(3)], prefix="train_")
        self.area = MulticlassAUROC(3)

    def training_step(self, batch, batch_idx):
        self.seen(self.net(batch[0]), batch[1])
        self.log_dict(self.seen, on_step=True, on_epoch=True)
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.area.update(self.net(batch[0]).softmax(1), batch[1])
        self.log("val_area", self.area)


class WithOutputs(Model):
    """Its validation cannot be shared."""

    def __init__(self):
        super().__init__()
        self.outputs = []

    def validation_step(self, batch, batch_idx):
        self.outputs.append(F.cross_entropy(self.net(batch[0]), batch[1]))

    def on_validation_epoch_end(self):
        self.log("val_loss", torch.stack(self.outputs).mean())
        self.outputs.clear()


class WithHooks(Model):
    def on_after_batch_transfer(self, batch, dataloader_idx):
        return [batch[0] / 2, batch[1]]

    def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
        optimizer.zero_grad(set_to_none=False)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        steps = int(self.trainer.estimated_stepping_batches)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.5, total_steps=steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


class Stream(IterableDataset):
    def __iter__(self):
        info, rows = get_worker_info(), list(samples(97, 1))
        return iter(rows[info.id :: info.num_workers] if info else rows)


class SizedStream(Stream):
    def __len__(self):
        return 97


KINDS = {
    "stream": (Model, {}, Stream),
    "sized stream": (WithHooks, {}, SizedStream),
    "limited stream": (Model, {"limit_train_batches": 6, "accumulate_grad_batches": 2}, Stream),
    "metrics": (WithMetrics, {"val_check_interval": 0.5, "limit_val_batches": 4}),
    "outputs": (WithOutputs, {"check_val_every_n_epoch": 2}),
    "hooks": (WithHooks, {"accumulate_grad_batches": 3, "limit_train_batches": 7, "gradient_clip_val": 0.1}),
    "steps": (Model, {"max_steps": 17}),
}


def samples(count, seed):
    x = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


def train(kind, options, stream=None, *, epochs=3, folder=None, checkpoint=None):
    torch.manual_seed(5)
    trainer = L.Trainer(
        max_epochs=epochs,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[ModelCheckpoint(folder, every_n_train_steps=3, save_top_k=-1)] if folder else [],
        enable_checkpointing=folder is not None,
        **options,
    )
    model = kind()
    data = DataLoader(stream(), 10) if stream else DataLoader(samples(97, 1), 10, shuffle=True)
    trainer.fit(model, data, DataLoader(samples(43, 2), 8), ckpt_path=checkpoint)
    area = trainer.validate(model, DataLoader(samples(30, 3), 8), verbose=False)
    return {"rows": model.rows, "after": area, "weights": [w.flatten().tolist() for w in model.parameters()]}


def apart(act):
    """What it returns in a process of its own."""
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.dup2(2, 1)
        with os.fdopen(writing, "w") as file:
            json.dump(act(), file)
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as file:
        found = json.load(file)
    os.wait()
    return found


def on_orch(act):
    adopt(framework)
    return act()


found = {
    name: [apart(act), apart(partial(on_orch, act))]
    for name in names
    if name in KINDS
    for act in [partial(train, *KINDS[name])]
}
if "resumed" in names:
    accumulate = {"accumulate_grad_batches": 2}
    with tempfile.TemporaryDirectory() as folder:
        apart(partial(train, Model, accumulate, epochs=2, folder=folder))
        go_on = partial(train, Model, accumulate, checkpoint=f"{folder}/epoch=1-step=6.ckpt")
        found["resumed"] = [apart(partial(train, Model, accumulate)), apart(partial(on_orch, go_on))]
print(json.dumps(found))
