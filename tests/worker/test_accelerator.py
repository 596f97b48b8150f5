"""Which GPU a worker sees, and what its errors mean."""

import pytest
import torch

from orch_core.worker import accelerator


@pytest.mark.parametrize(
    ("slot", "visible", "count", "expected"),
    [
        ("0", None, 4, "0"),
        ("3", None, 4, "3"),
        ("5", None, 4, "1"),  # more workers than GPUs
        ("1", "6,2", 2, "2"),
        ("0", "GPU-5a, GPU-7b", 2, "GPU-5a"),
        ("1", "7", 1, "7"),
        ("1", None, 1, None),
        (None, None, 4, None),  # plain Python
    ],
)
def test_each_worker_of_a_host_sees_a_gpu_of_its_own(monkeypatch, slot, visible, count, expected):
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    given = {"ORCH_SLOT": slot, "CUDA_VISIBLE_DEVICES": visible}
    environment = {name: value for name, value in given.items() if value is not None}
    accelerator.hide_other_gpus(environment)
    assert environment.get("CUDA_VISIBLE_DEVICES") == expected


def test_a_broken_device_is_told_from_a_wrong_script():
    failed = [
        torch.AcceleratorError("CUDA error: unspecified launch failure"),
        RuntimeError("CUDA error: uncorrectable ECC error encountered"),  # as older versions say it
    ]
    wrong = [
        torch.AcceleratorError("CUDA error: device-side assert triggered"),
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB"),
        RuntimeError("mat1 and mat2 shapes cannot be multiplied"),
        ValueError("CUDA error: so it says"),
    ]
    assert all(map(accelerator.has_failed, failed))
    assert not any(map(accelerator.has_failed, wrong))
