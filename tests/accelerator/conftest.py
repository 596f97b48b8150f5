"""The `device` fixture: this machine's accelerator, or else the simulated `orch_testing.fake_device`."""

import pytest
import torch

from orch_testing import fake_device

if not torch.accelerator.is_available():  # PyTorch must know of it before this process's first backward
    fake_device.install()
    fake_device.remove()


@pytest.fixture(scope="module")
def device():
    if torch.accelerator.is_available():
        yield torch.accelerator.current_accelerator()
        return
    fake_device.install()
    yield torch.device(fake_device.DEVICE)
    fake_device.remove()


@pytest.fixture
def noisy_device(device):
    if device.type != fake_device.NAME:
        pytest.skip("a real device's noise cannot be chosen")
    fake_device.install(noisy=True)
    yield device
    fake_device.install()
