"""Pickles and copies the objects of a training with the Trainer or with Accelerate, as the argument says."""

import sys

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from tests.support.copies import record_copies


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def with_trainer():
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments("out", max_steps=2, save_strategy="no", report_to="none", use_cpu=True)
    trainer = Trainer(model, args, train_dataset=rows)
    trainer.train()
    names = ("model", "args", "state", "optimizer", "lr_scheduler", "callback_handler", "accelerator")
    parts = {name: getattr(trainer, name) for name in names}
    return {"trainer": trainer, "loader": trainer.callback_handler.train_dataloader, **parts}


def with_accelerate():
    accelerator = Accelerator()
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    net, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, DataLoader(rows, 4))
    for _ in range(1):
        for batch in loader:
            accelerator.backward(net(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    objects = {"accelerator": accelerator, "model": net, "optimizer": optimizer, "scheduler": scheduler}
    return objects | {"loader": loader} if accelerator.is_main_process else {}


torch.manual_seed(0)
model = Model(4, 1)
rows = [{"x": torch.randn(4)} for _ in range(16)]
if found := with_trainer() if sys.argv[1] == "trainer" else with_accelerate():
    record_copies(found)
