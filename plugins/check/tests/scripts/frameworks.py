"""A script without orch and without a seed, for the framework that the first argument names."""

import sys

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

framework, has = sys.argv[1], set(sys.argv[2:]).__contains__


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 1))

    def forward(self, x):
        noisy = x + 0.1 * torch.randn_like(x) if has("noise") else x
        return {"loss": F.mse_loss(self.layers(noisy), x.sum(1, keepdim=True))}


def rows():
    return [{"x": row} for row in torch.randn(256, 8, generator=torch.Generator().manual_seed(1))]


def with_trainer():
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments("out", per_device_train_batch_size=16, learning_rate=0.01, logging_steps=2, use_cpu=True)
    args.push_to_hub = has("push")
    Trainer(Net(), args, train_dataset=rows()).train()


def with_accelerate():
    from accelerate import Accelerator

    accelerator, net = Accelerator(gradient_accumulation_steps=2), Net()
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(rows(), 8, shuffle=True))
    for _ in range(3):
        net.train()
        for batch in loader:
            with accelerator.accumulate(net):
                loss = net(**batch)["loss"]
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            accelerator.log({"loss": loss.item()})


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

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    lightning.Trainer(max_epochs=3, enable_progress_bar=False).fit(Module(), DataLoader(rows(), 16, shuffle=True))


{"trainer": with_trainer, "accelerate": with_accelerate, "lightning": with_lightning}[framework]()
