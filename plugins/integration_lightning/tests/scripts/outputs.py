"""A script that writes rows in validation steps, at epochs' ends and for predictions. STOP_AT stops its job."""

import os
import signal
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import BasePredictionWriter, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import rank_zero_only
from torch.utils.data import DataLoader

if os.environ["ASKS"] == "variable":
    import stored_rank


def append(name, *values):
    with open(f"out/{name}.csv", "a") as file:
        print(*values, file=file)


def append_on_main(trainer, *row):
    if os.environ["ASKS"] == "decorator":
        rank_zero_only(append)(*row)
    elif os.environ["ASKS"] == "trainer":
        if trainer.is_global_zero:
            append(*row)
    elif os.environ["ASKS"] == "variable":
        stored_rank.call_on_main(append, *row)
    elif os.environ["ORCH_WORKER"].startswith("w0"):  # a test that orch does not recognize
        append(*row)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, batch):
        return self.layer(batch)

    def training_step(self, batch):
        self.log("loss", loss := self(batch).square().mean(), on_epoch=True)
        return loss

    def on_train_batch_end(self, *_):
        if str(self.global_step) == os.environ.get("STOP_AT"):
            stop_job()

    def validation_step(self, batch, index):
        self.log("error", self(batch).abs().mean())
        append_on_main(self.trainer, "validated", self.global_step, index)

    def on_train_epoch_end(self):
        append_on_main(self.trainer, "epochs", self.current_epoch, self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class Writer(BasePredictionWriter):
    def write_on_epoch_end(self, trainer, module, predictions, indices):
        torch.save(torch.cat(predictions), f"out/predictions_{trainer.global_rank}.pt")


class MortalLogger(CSVLogger):
    """A logger that kills the main worker once after it has written the row of step 20, if DIES_AFTER_ROW is set."""

    def is_due(self):
        return self._experiment is not None and trainer.global_step == 21

    def save(self):
        super().save()
        if os.environ.get("DIES_AFTER_ROW") and self.is_due() and not Path("died-after-row").exists():
            Path("died-after-row").touch()
            os.kill(os.getpid(), signal.SIGKILL)


def stop_job():
    from orch_testing.polling import wait_until

    Path("waiting").touch()
    wait_until(Path("stopping").exists)


torch.manual_seed(0)
os.makedirs("out", exist_ok=True)
model, loader = Model(), DataLoader(torch.randn(64, 4), 4)
trainer = lightning.Trainer(
    max_epochs=3,
    logger=MortalLogger("out"),
    callbacks=[Writer("epoch"), ModelCheckpoint("out/saved", save_top_k=-1, save_last=True)],
    num_sanity_val_steps=0,
    log_every_n_steps=1,
    enable_progress_bar=False,
)
if os.environ.get("PREDICTS_FIRST"):
    trainer.predict(model, loader)
trainer.fit(model, loader, loader)
trainer.predict(model, loader)
assert len(torch.load(f"out/predictions_{trainer.global_rank}.pt")) == 64
