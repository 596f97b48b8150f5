"""The choice of the one accelerator that a replay sees. With several, frameworks would multiply the batch size.

A replay must not take memory from a job. Asking CUDA for a GPU's free memory would already do that, because it creates
a context there, so `nvidia-smi` is asked instead.
"""

import os
import re
import subprocess
from collections.abc import Sequence

from orch_core.contracts import codec
from orch_core.contracts.device_messages import Device
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.replay import in_child, list_devices, show_only

BUSY_SHARE = 0.1  # of a GPU's memory. A driver or a desktop uses less
QUERY = ("nvidia-smi", "--query-gpu=uuid,memory.used,memory.total", "--format=csv,noheader,nounits")
QUERY_TIMEOUT_S = 30.0


def show_one(kind: str, wanted: int | None, *, job_is_running: bool, forks: bool) -> None:
    """Hide all devices but the one that :func:`choose` returns. With `forks`, the driver does not start here."""

    def listed() -> bytes:
        return codec.encode(list_devices(kind, os.environ))

    if (found := in_child(listed) if forks else listed()) is None:
        raise ConfigurationError("the driver has failed while the devices were listed: run orch doctor")
    if devices := codec.decode(tuple[Device, ...], found):
        device = choose(devices, wanted, job_is_running=job_is_running)
        if not show_only(kind, device, os.environ, by_uuid=False) and device != devices[0]:
            raise ConfigurationError(f"orch cannot hide {kind} devices: show only one yourself, and give --device 0")


def choose(devices: Sequence[Device], wanted: int | None, *, job_is_running: bool) -> Device:
    """Return the device with the index `wanted`, or else the first idle one. Raises ConfigurationError."""
    if wanted is not None:
        if wanted >= len(devices):
            raise ConfigurationError(f"there is no device {wanted}: give --device 0 to {len(devices) - 1}")
        return devices[wanted]
    if job_is_running:  # even an idle device may belong to a worker that is being replaced
        raise ConfigurationError(
            "the job is running, and would fail if a replay took the memory of a worker's device: choose a device "
            "that has room with --device N"
        )
    busy = _busy_gpus() if devices[0].kind == "cuda" else set()
    if not (idle := [device for device in devices if device.uuid not in busy]):
        raise ConfigurationError("all GPUs are in use: choose one that has room with --device N")
    return idle[0]


def _busy_gpus() -> set[str]:
    """Return the UUIDs of the NVIDIA GPUs that are known to be in use."""
    try:
        output = subprocess.run(QUERY, capture_output=True, text=True, timeout=QUERY_TIMEOUT_S, check=False).stdout
    except OSError, subprocess.TimeoutExpired:
        return set()
    rows = re.findall(r"GPU-(\S+), (\d+), (\d+)", output)
    return {uuid for uuid, used, total in rows if int(used) > BUSY_SHARE * int(total)}
