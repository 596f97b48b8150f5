"""GPU metrics from NVIDIA's management library (NVML), which the agent of each host reports.

NVML is initialized at the first export, in the export thread, because that may take a second. Without a driver, nothing
is imported or sent.
"""

import ctypes
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from opentelemetry.metrics import CallbackOptions, Meter, Observation

DRIVER = "/proc/driver/nvidia"
LIBRARY = "libnvidia-ml.so.1"

logger = logging.getLogger(__name__)

Read = Callable[[Any, Any], float]  # (pynvml module, device handle) -> value
Find = Callable[[], Any]


def find_library() -> Any:
    """Return the initialized `pynvml` module, or None if the driver or module is missing or initialization fails."""
    if not _has_driver():
        return None
    try:
        import pynvml
    except ImportError:
        logger.info("event=no-gpu-metrics why='nvidia-ml-py is not installed: pip install nvidia-ml-py'")
        return None
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        logger.info("event=no-gpu-metrics why=%r", str(error))
        return None
    return pynvml


def observe_gpus(meter: Meter, find: Find = find_library) -> None:
    """Register utilization and memory metrics for each GPU, named by OpenTelemetry's semantic conventions."""
    gpus = _Gpus(find)
    meter.create_observable_gauge(
        "hw.gpu.utilization",
        [gpus.reading(lambda library, gpu: library.nvmlDeviceGetUtilizationRates(gpu).gpu / 100)],
        "1",
        "Share of the time in which this GPU did something",
    )
    meter.create_observable_up_down_counter(
        "hw.gpu.memory.usage",
        [gpus.reading(lambda library, gpu: library.nvmlDeviceGetMemoryInfo(gpu).used)],
        "By",
        "Memory of this GPU that is in use",
    )
    meter.create_observable_up_down_counter(
        "hw.gpu.memory.limit",
        [gpus.reading(lambda library, gpu: library.nvmlDeviceGetMemoryInfo(gpu).total)],
        "By",
        "Memory of this GPU",
    )


class _Gpus:
    """The host's GPUs, discovered at the first reading. Not thread-safe."""

    def __init__(self, find: Find) -> None:
        self._find = find
        self._library: Any = None
        self._known: list[tuple[Any, dict[str, str]]] | None = None  # (device handle, attributes)

    def reading(self, read: Read) -> Callable[[CallbackOptions], Iterable[Observation]]:
        def observe(_: CallbackOptions) -> Iterable[Observation]:
            if self._known is None:
                self._known = self._connect()
            for gpu, attributes in self._known:
                with suppress(self._library.NVMLError):  # a partitioned (MIG) GPU has no utilization, for example
                    yield Observation(read(self._library, gpu), attributes)

        return observe

    def _connect(self) -> list[tuple[Any, dict[str, str]]]:
        self._library = library = self._find()
        if library is None:
            return []
        try:
            gpus = [library.nvmlDeviceGetHandleByIndex(index) for index in range(library.nvmlDeviceGetCount())]
            return [
                (gpu, {"hw.id": library.nvmlDeviceGetUUID(gpu), "hw.name": library.nvmlDeviceGetName(gpu)})
                for gpu in gpus
            ]
        except library.NVMLError as error:
            logger.info("event=no-gpu-metrics why=%r", str(error))
            return []


def _has_driver() -> bool:
    if os.path.isdir(DRIVER):
        return True
    try:
        ctypes.CDLL(LIBRARY)
    except OSError:
        return False
    return True
