"""A bfloat16 classifier on the noisy device. Arguments: accelerate or lightning, and the last class's weight."""

import os
import sys

import torch
from torch import nn

from orch_testing import fake_device

fake_device.install(noisy=True)
device = torch.device(fake_device.NAME, 0)
torch.manual_seed(0)
net = nn.Sequential(*(one for _ in range(4) for one in (nn.Linear(64, 64), nn.Tanh())), nn.Linear(64, 3)).bfloat16()
data = torch.utils.data.TensorDataset(torch.randn(144, 64).bfloat16(), torch.randint(3, (144,)))
loader = torch.utils.data.DataLoader(data, 12)


def loss_of(x, labels):
    assert x.device.type == device.type
    return nn.functional.cross_entropy(net(x).float(), labels, torch.tensor([1, 1, float(sys.argv[2])]).to(device))


if sys.argv[1] == "accelerate":
    os.environ["ACCELERATE_TORCH_DEVICE"] = str(device)
    from accelerate import Accelerator

    accelerator = Accelerator()
    net.to(device)
    net, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.01), loader)
    for batch in loader:
        accelerator.backward(loss_of(*batch))
        optimizer.step()
        optimizer.zero_grad()
else:
    import lightning as L

    class Simulated(L.pytorch.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

        @staticmethod
        def get_parallel_devices(devices):
            return [device]

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return loss_of(*batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    strategy = L.pytorch.strategies.SingleDeviceStrategy(device, Simulated())
    L.Trainer(strategy=strategy, max_epochs=1, logger=False, enable_checkpointing=False).fit(Module(), loader)
