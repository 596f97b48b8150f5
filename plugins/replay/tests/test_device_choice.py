"""The choice of a replay's GPU, with a stand-in for `nvidia-smi`."""

import pytest

from orch_core.contracts.device_messages import Device
from orch_core.contracts.errors import ConfigurationError
from orch_replay.probe import device_choice
from orch_replay.probe.device_choice import choose

BUSY, IDLE = Device("0", "a-1", "cuda"), Device("1", "b-2", "cuda")


@pytest.fixture(autouse=True)
def usage(monkeypatch):
    monkeypatch.setattr(device_choice, "QUERY", ("echo", "GPU-b-2, 512, 81559\nGPU-a-1, 70000, 81559"))


def test_a_busy_gpu_is_used_only_on_request():
    assert choose([BUSY, IDLE], None, job_is_running=False) == IDLE
    assert choose([BUSY, IDLE], 0, job_is_running=True) == BUSY


@pytest.mark.parametrize(
    ("device", "wanted", "is_running", "reason"),
    [(BUSY, None, False, "in use"), (IDLE, None, True, "is running"), (IDLE, 1, False, "no device 1")],
)
def test_a_refusal_names_the_option(device, wanted, is_running, reason):
    with pytest.raises(ConfigurationError, match=f"{reason}.*--device"):
        choose([device], wanted, job_is_running=is_running)


def test_without_the_tool_the_first_gpu_is_used(monkeypatch, tmp_path):
    monkeypatch.setattr(device_choice, "QUERY", (str(tmp_path / "missing"),))
    assert choose([BUSY, IDLE], None, job_is_running=False) == BUSY
