"""A Trainer over a stream with a length, whose two partitions differ in length."""

import torch
from transformers import Trainer, TrainingArguments

ROWS = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))


class Unequal(torch.utils.data.IterableDataset):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        rows = ROWS if info is None or info.num_workers == 1 else ROWS.split(25)[info.id]
        return ({"x": row} for row in rows)


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
args = TrainingArguments("out", num_train_epochs=1, per_device_train_batch_size=8, **quiet)
Trainer(Net(3, 1), args, train_dataset=Unequal()).train()
