"""Lightning's Trainer with accumulation, validation, a scheduler and checkpoints."""

import faults
import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))

    def training_step(self, batch):
        loss = (self.net(batch[0]) - batch[1]).square().mean()
        self.log("loss", loss)
        faults.in_pass(self.global_step)
        return loss

    def validation_step(self, batch):
        self.log("val_loss", (self.net(batch[0]) - batch[1]).square().mean())

    def on_before_optimizer_step(self, _):
        faults.after_step(self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


torch.manual_seed(0)
x, module = torch.randn(96, 4), Module()
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 4)
trainer = lightning.Trainer(max_steps=faults.STEPS, accumulate_grad_batches=2, logger=False, enable_progress_bar=False)
trainer.fit(module, loader, loader)
if trainer.is_global_zero:
    torch.save(module.state_dict(), "weights.pt")
