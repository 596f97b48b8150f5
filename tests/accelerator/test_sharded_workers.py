"""Real jobs with several processes per worker, each of which needs a device of its own.

FSDP cannot use the fake device, which has no resizable storage. So fake devices serve only to test their assignment and
check. Training uses this machine's accelerators if it has enough of them, and otherwise the CPU.
"""

import re
from pathlib import Path

import pytest
import torch

from orch_core.testing.fake_host import FakeHost
from orch_core.testing.live import LiveJob
from tests.scripts import cuda_errors

MODEL = Path(__file__).parents[1] / "scripts" / "sharded_language_model.py"
TWO = ("--procs-per-worker", "2", "--coordinators", "1")
SHOWS_ITS_DEVICES = """
import os, time
import torch
import orch_core as orch
from orch_core.testing import fake_device

fake_device.install()
device = orch.init().device
print(f"uses {torch.fake.number()} as {device} of {torch.fake.device_count()}.")
time.sleep(600)
"""

pytestmark = [pytest.mark.live, pytest.mark.thorough]


def on_fake_devices(folder, count, workers):
    host = FakeHost.create(folder / "devices", count)
    (script := folder / "script.py").write_text(SHOWS_ITS_DEVICES)
    env = {**host.environment, "CUDA_VISIBLE_DEVICES": ""}
    return host, LiveJob(folder, script, workers=workers, options=(*TWO, "--max-restarts", "0"), env=env)


def test_a_spare_replaces_only_the_device_that_fails_its_check(tmp_path):
    host, job = on_fake_devices(tmp_path, count=5, workers=2)
    host.fail(1, *cuda_errors.message("2.12", *cuda_errors.ECC))

    def used():
        logs = {log.stem: log.read_text() for log in (job.home / job.name / "logs").glob("w*.out")}
        found = {name: re.findall(r"uses (\d) as fake:0 of 2\.", text) for name, text in logs.items()}
        return {name: int(numbers[0]) for name, numbers in found.items() if numbers and name != "w0.1"}

    with job:
        job.until("four processes with a device", lambda: len(used()) == 4)
        assert used() == {"w0.2": 0, "w0.2:1": 4, "w1.1": 2, "w1.1:1": 3}
        status = job.wait("a device out of service", lambda status: status["out_of_service"])
    assert [out["device"] for out in status["out_of_service"]] == ["1"]


def test_fewer_devices_than_processes_are_refused(tmp_path):
    with on_fake_devices(tmp_path, count=1, workers=1)[1] as job:
        ended = job.finish()
    assert ended.code == 2
    assert "--procs-per-worker 2 needs 2 GPUs on each host, but there is only 1" in ended.output


def test_a_sharded_model_trains_and_survives_a_death(tmp_path):
    devices = torch.accelerator.device_count() if torch.accelerator.is_available() else 0
    if devices == 1:
        pytest.skip("two processes need two devices")
    workers = 1 if devices in (2, 3) else 2
    env = {"ORCH_FAILPOINTS": "applied:3:kill@w1.1"}
    with LiveJob(tmp_path, MODEL, "--steps", "10", workers=workers, shards=2, options=TWO, env=env) as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-4000:]
    assert (ended.summary["steps"], ended.summary["lost_steps"]) == (10, 0)
    assert ("w1.1 was killed" in ended.output) == (workers == 2)
