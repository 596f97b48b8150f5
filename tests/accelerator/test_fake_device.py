"""Tests of the simulated accelerator itself."""

import pytest
import torch

from orch_core.testing import fake_device


def test_a_failure_during_backward_is_raised_by_the_next_operation(device, monkeypatch):
    if device.type != fake_device.NAME:
        pytest.skip("a real device cannot be made to fail")
    weight = torch.ones(3, device=device, requires_grad=True)
    doubled = weight * 2
    doubled.register_hook(lambda _: monkeypatch.setattr(torch.fake, "fault", lambda: ("RuntimeError", "broken")))
    doubled.sum().backward()
    with pytest.raises(RuntimeError, match="broken"):
        weight.grad.sum()
