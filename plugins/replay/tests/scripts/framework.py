"""A regression under `trainer` or `lightning`, with one huge and one NaN sample among 36,000, read in order."""

import sys

import torch
import torch.nn.functional as F

HUGE, NAN, BATCH = 4242, 5555, 120

torch.manual_seed(0)
inputs = torch.randn(36_000, 20)
targets = inputs.sum(1, keepdim=True)
targets[HUGE], inputs[NAN, 3] = 1e4, torch.nan
rows = [{"x": x, "labels": y} for x, y in zip(inputs, targets, strict=True)]


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(20, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))

    def forward(self, x, labels):
        return {"loss": F.mse_loss(self.body(x), labels)}


if sys.argv[1] == "trainer":
    import transformers

    class InOrder(transformers.Trainer):
        def _get_train_sampler(self, *_, **__):
            return torch.utils.data.SequentialSampler(rows)

    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH // 2,
        gradient_accumulation_steps=2,
        max_steps=50,
        learning_rate=3e-3,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
    )
    InOrder(Net(), arguments, train_dataset=rows).train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=3e-3)

    trainer = lightning.Trainer(max_steps=50, accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, batch_size=BATCH))
