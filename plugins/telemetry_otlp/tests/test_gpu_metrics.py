"""Tests of the GPU metrics with a fake NVML library, because the test machines have no GPU."""

import logging
import sys
from types import SimpleNamespace

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from orch_telemetry_otlp import gpu_metrics


class NVMLError(Exception):
    pass


class Library:
    """A fake `pynvml` with two devices, the second of which is partitioned (MIG)."""

    NVMLError = NVMLError

    def __init__(self, broken=False):
        self.broken, self.asked = broken, 0

    def nvmlDeviceGetCount(self):
        if self.broken:
            raise NVMLError("the driver is gone")
        return 2

    def nvmlDeviceGetHandleByIndex(self, index):
        return index

    def nvmlDeviceGetUUID(self, gpu):
        return f"GPU-{gpu}"

    def nvmlDeviceGetName(self, gpu):
        return "NVIDIA H100"

    def nvmlDeviceGetUtilizationRates(self, gpu):
        self.asked += 1
        if gpu == 1:
            raise NVMLError("not supported")
        return SimpleNamespace(gpu=75, memory=30)

    def nvmlDeviceGetMemoryInfo(self, gpu):
        return SimpleNamespace(used=gpu + 1, total=80, free=79 - gpu)


def collected(find):
    reader = InMemoryMetricReader()
    meters = MeterProvider([reader], shutdown_on_exit=False)
    gpu_metrics.observe_gpus(meters.get_meter("orch"), find)
    return lambda: {
        (metric.name, point.attributes["hw.id"], point.attributes["hw.name"]): point.value
        for of_resource in getattr(reader.get_metrics_data(), "resource_metrics", ())
        for metric in of_resource.scope_metrics[0].metrics
        for point in metric.data.data_points
    }


def test_each_device_tells_what_it_can():
    name = "NVIDIA H100"
    assert collected(Library)() == {
        ("hw.gpu.utilization", "GPU-0", name): 0.75,
        ("hw.gpu.memory.usage", "GPU-0", name): 1,
        ("hw.gpu.memory.usage", "GPU-1", name): 2,
        ("hw.gpu.memory.limit", "GPU-0", name): 80,
        ("hw.gpu.memory.limit", "GPU-1", name): 80,
    }


def test_the_library_is_looked_for_once_and_not_before_it_is_needed():
    found = []

    def find():
        found.append(Library())
        return found[0]

    look = collected(find)
    assert found == []
    assert look().keys() == look().keys()
    assert len(found) == 1
    assert found[0].asked == 4  # two devices, twice


@pytest.mark.parametrize("found", [None, Library(broken=True)], ids=["none", "broken"])
def test_without_devices_nothing_is_sent(found):
    assert collected(lambda: found)() == {}


def test_without_a_driver_nothing_is_imported(monkeypatch, tmp_path):
    monkeypatch.setattr(gpu_metrics, "DRIVER", str(tmp_path / "nvidia"))
    monkeypatch.setattr(gpu_metrics, "LIBRARY", "libnvidia-ml-of-nobody.so.1")
    monkeypatch.setitem(sys.modules, "pynvml", None)  # makes the import fail
    assert gpu_metrics.find_library() is None


def test_who_has_a_driver_and_not_the_package_is_told_its_name(monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(gpu_metrics, "DRIVER", str(tmp_path))
    monkeypatch.setitem(sys.modules, "pynvml", None)
    with caplog.at_level(logging.INFO):
        assert gpu_metrics.find_library() is None
    assert "pip install nvidia-ml-py" in caplog.text


def test_a_library_that_cannot_begin_is_left_alone(monkeypatch, tmp_path, caplog):
    def refuse():
        raise NVMLError("driver/library version mismatch")

    monkeypatch.setattr(gpu_metrics, "DRIVER", str(tmp_path))
    monkeypatch.setitem(sys.modules, "pynvml", SimpleNamespace(nvmlInit=refuse, NVMLError=NVMLError))
    with caplog.at_level(logging.INFO):
        assert gpu_metrics.find_library() is None
    assert "version mismatch" in caplog.text
