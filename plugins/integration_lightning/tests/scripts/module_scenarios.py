"""Small LightningModules, each with something that a divided batch could get wrong. See test_scenarios.py."""

import time

import lightning as L
import numpy as np
import torch
import torch.nn.functional as F
import webdataset as wds
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler, TensorDataset
from torchmetrics.classification import MulticlassF1Score
from torchmetrics.regression import PearsonCorrCoef

from orch_integration_lightning.plugin import adopt
from tests.support import scenarios
from tests.support.scenarios import note_size

BATCH = 9


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))

    def training_step(self, batch, batch_idx):
        x, y = batch
        note_size(len(x))
        logits = self.net(x)
        loss = F.cross_entropy(logits, y)
        self.log("loss", loss, on_step=True, on_epoch=True)
        return self.more(loss, logits, y, batch_idx) or loss

    def more(self, loss, logits, y, batch_idx):
        pass

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", F.cross_entropy(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3)


class Record(L.Callback):
    """What hooks see after each batch and each epoch."""

    def __init__(self):
        self.rows = []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        counts = [batch_idx, trainer.global_step, trainer.accumulate_grad_batches, trainer.num_training_batches]
        self.rows.append([counts, dict(outputs), self.metrics(trainer)])

    def on_train_epoch_end(self, trainer, module):
        self.rows.append(self.metrics(trainer))

    def metrics(self, trainer):
        return {name: float(value) for name, value in trainer.callback_metrics.items() if name != "seconds"}


class Arguments(Module):
    def more(self, loss, logits, y, batch_idx):
        self.log("index", float(batch_idx))
        self.log("largest", logits.max(), reduce_fx=torch.max, on_epoch=True)
        self.log("positives", (y >= 0).sum().float())
        self.log("weighted", loss, on_epoch=True, batch_size=int((y == 0).sum()) + len(y))
        self.log("seconds", time.perf_counter() % 1e-3)

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", F.cross_entropy(self.net(batch[0]), batch[1]), batch_size=batch_idx + 1)


class Outputs(Module):
    def __init__(self):
        super().__init__()
        self.collected = []

    def more(self, loss, logits, y, batch_idx):
        self.collected.append({"loss": loss.detach(), "guesses": logits.argmax(1)})
        return {"loss": loss, "logits": logits.detach(), "count": len(y)}

    def on_train_epoch_end(self):
        self.log("guessed", torch.cat([one["guesses"] for one in self.collected]).float().mean())
        self.log("collected", torch.stack([one["loss"] for one in self.collected]).sum())
        self.collected.clear()


class RootOfMean(Module):
    def more(self, loss, logits, y, batch_idx):
        self.log("root", loss.sqrt())


class Macro(Module):
    def __init__(self):
        super().__init__()
        self.f1 = MulticlassF1Score(3)

    def more(self, loss, logits, y, batch_idx):
        self.f1(logits, y)
        self.log("f1", self.f1, on_step=True, on_epoch=True)


class Pearson(Module):
    def __init__(self):
        super().__init__()
        self.trained, self.validated = PearsonCorrCoef(), PearsonCorrCoef()

    def more(self, loss, logits, y, batch_idx):
        self.trained.update(logits[:, 0].detach(), y.float())
        self.log("trained", self.trained, on_step=False, on_epoch=True)

    def validation_step(self, batch, batch_idx):
        self.validated.update(self.net(batch[0])[:, 0], batch[1].float())
        self.log("validated", self.validated)


class Confusion(Module):
    """Only later batches change the matrix, in place, and a buffer counts all of them."""

    def __init__(self):
        super().__init__()
        self.matrix = np.zeros((3, 3))

    def validation_step(self, batch, batch_idx):
        if batch_idx >= 2:
            np.add.at(self.matrix, (batch[1].numpy(), self.net(batch[0]).argmax(1).numpy()), 1)

    def on_validation_epoch_end(self):
        self.log("hits", float(self.matrix.trace() + self.matrix.sum()))


class Buffer(Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("validated", torch.zeros(()))

    def validation_step(self, batch, batch_idx):
        self.validated += len(batch[0])
        self.log("validated", self.validated.clone())


class KeepsObjects(Module):
    """A module whose hook reads objects that `training_step` has made, and that orch cannot send."""

    def __init__(self):
        super().__init__()
        self.latest, self.all, self.calls = None, [], 0

    def more(self, loss, logits, y, batch_idx):
        self.latest = torch.distributions.Categorical(logits=logits.detach())
        self.all.append(self.latest)
        self.calls += 1

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.log("entropy", self.latest.entropy().sum() + len(self.all) + self.calls)


class Summed(Module):
    def more(self, loss, logits, y, batch_idx):
        return {"loss": loss * len(y)}


class Normalized(Module):
    def __init__(self):
        super().__init__()
        self.net.insert(1, nn.BatchNorm1d(8))


class Broadcasts(Module):
    def more(self, loss, logits, y, batch_idx):
        self.trainer.strategy.broadcast(batch_idx)
        self.trainer.strategy.broadcast(loss.item() if self.global_step == 5 else 0.0)


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(self.data)


def on_two_devices(*args, **options):
    """Train on orch only, because plain Lightning would start a second process."""
    return fit(*args, devices=2, **options) if "orch" in L.Trainer().strategy.strategy_name else {}


def as_stream(data):
    return DataLoader(Stream(data), BATCH)


class Anneals(Module):
    weight = 0.0

    def on_train_batch_start(self, batch, batch_idx):
        self.weight = 0.1 * batch_idx

    def more(self, loss, logits, y, batch_idx):
        return {"loss": loss + self.weight * logits.pow(2).mean()}


class Shorter(BatchSampler):
    def __iter__(self):
        return (batch[number % 2 :] for number, batch in enumerate(super().__iter__()))


class Doubling(DataLoader):
    def __iter__(self):
        return ([2 * x, y] for x, y in super().__iter__())


def points(count, seed):
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] > 0).long() + (x[:, 1] > 0.8).long())


def in_tar_files(data, files):
    """Return a WebDataset of the samples, which is written to the current folder."""
    with wds.ShardWriter("%d.tar", maxcount=-(-len(data) // files), verbose=0) as writer:
        for number, (x, y) in enumerate(data):
            writer.write({"__key__": str(number), "x.npy": x.numpy(), "y.cls": int(y)})
    names = [f"{number}.tar" for number in range(files)]
    return wds.WebDataset(names, shardshuffle=False).decode().to_tuple("x.npy", "y.cls")


def rebatched(data):
    loader = wds.WebLoader(in_tar_files(data, 4).batched(5), batch_size=None, num_workers=2)
    return loader.unbatched().batched(BATCH).with_epoch(14)


def fit(kind=Module, make_loader=lambda data: DataLoader(data, BATCH, shuffle=True), **options):
    torch.manual_seed(0)
    module, record = kind(), Record()
    quiet = dict.fromkeys(["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False)
    trainer = L.Trainer(max_epochs=2, accelerator="cpu", callbacks=[record], **quiet, **options)
    trainer.fit(module, make_loader(points(99, 1)), DataLoader(points(40, 2), 7))
    return {"rows": record.rows, "weights": [one.flatten() for one in module.state_dict().values()]}


SCENARIOS = {
    "arguments of log": lambda: fit(Arguments),
    "accumulation": lambda: fit(Arguments, accumulate_grad_batches=2, val_check_interval=3),
    "outputs": lambda: fit(Outputs),
    "outputs, three batches": lambda: fit(Outputs, accumulate_grad_batches=3),
    "root of a mean": lambda: fit(RootOfMean),
    "macro F1": lambda: fit(Macro),
    "macro F1, two batches": lambda: fit(Macro, accumulate_grad_batches=2),
    "Pearson": lambda: fit(Pearson),
    "confusion matrix": lambda: fit(Confusion),
    "hook between batches": lambda: fit(Anneals, accumulate_grad_batches=2),
    "unsendable objects, two batches": lambda: fit(KeepsObjects, accumulate_grad_batches=2),
    "joined stream": lambda: on_two_devices(Module, as_stream),
    "joined stream, sum": lambda: on_two_devices(Summed, as_stream),
    "joined BatchNorm": lambda: on_two_devices(Normalized, sync_batchnorm=True),
    "broadcasts": lambda: on_two_devices(Broadcasts),
    "buffer": lambda: fit(Buffer),
    "batch sampler": lambda: fit(
        make_loader=lambda data: DataLoader(data, batch_sampler=Shorter(SequentialSampler(data), BATCH, False))
    ),
    "WebLoader": lambda: fit(make_loader=lambda data: wds.WebLoader(in_tar_files(data, 1), batch_size=BATCH)),
    "WebLoader with stages": lambda: fit(make_loader=rebatched),
    "WebLoader with stages, three batches": lambda: fit(make_loader=rebatched, accumulate_grad_batches=3),
    "DataLoader subclass": lambda: fit(make_loader=lambda data: Doubling(data, BATCH, True), accumulate_grad_batches=3),
}

scenarios.main(SCENARIOS, lambda: adopt("lightning.pytorch"))
