"""Tests of the simulated accelerator itself."""

import pytest
import torch

from orch_testing import fake_device


def test_a_failure_during_backward_is_raised_by_the_next_operation(device, monkeypatch):
    if device.type != fake_device.NAME:
        pytest.skip("a real device cannot be made to fail")
    weight = torch.ones(3, device=device, requires_grad=True)
    doubled = weight * 2
    doubled.register_hook(lambda _: monkeypatch.setattr(torch.fake, "fault", lambda: ("RuntimeError", "broken")))
    doubled.sum().backward()
    with pytest.raises(RuntimeError, match="broken"):
        weight.grad.sum()


def test_a_write_through_a_view_must_be_awaited_by_readers_of_the_same_memory(device):
    if device.type != fake_device.NAME:
        pytest.skip("a real device does not report races")
    whole, side = torch.zeros(4, device=device), torch.fake.Stream()
    side.wait_stream(torch.fake.current_stream())
    with torch.fake.stream(side):
        torch._foreach_add_([whole[:2]], 1)
    whole[2:].sum()
    with pytest.raises(RuntimeError, match="may still be writing"):
        whole.sum()
    torch.fake.current_stream().wait_stream(side)
    assert whole.tolist() == [1, 1, 0, 0]
