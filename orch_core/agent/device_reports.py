"""The in-memory files through which an agent's workers report on their devices."""

import logging
from collections.abc import Mapping
from contextlib import suppress

from orch_core.contracts import codec
from orch_core.contracts.device_messages import DeviceReport
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import WorkerId
from orch_core.local.exit_report import ExitReport
from orch_core.protocol.agent.device_assignment import CHECK_S

CHECK_TIMEOUT = "ORCH_DEVICE_CHECK_TIMEOUT"

logger = logging.getLogger(__name__)


class DeviceReports:
    """The files in which workers report the state of their devices, one for each live worker."""

    def __init__(self) -> None:
        self._files: dict[WorkerId, ExitReport] = {}

    def open(self, worker: WorkerId) -> str:
        """Create a worker's file and return its path, or an empty string if that fails."""
        try:
            self._files[worker] = ExitReport()
        except OSError as error:
            logger.warning("event=no-device-report why=%r", str(error))  # a failed device then counts as a crash
            return ""
        return self._files[worker].path

    def read(self, worker: WorkerId) -> DeviceReport | None:
        """Return a worker's newest report, or None if there is none or it is being written."""
        with suppress(KeyError, MalformedMessage):
            return codec.decode(DeviceReport, self._files[worker].read())
        return None

    def close(self, worker: WorkerId) -> None:
        if (file := self._files.pop(worker, None)) is not None:
            file.close()


def check_timeout_s(environment: Mapping[str, str]) -> float:
    """Return the seconds that the check of a device may take. Raises ConfigurationError."""
    text = environment.get(CHECK_TIMEOUT) or str(CHECK_S)
    with suppress(ValueError):
        if float(text) > 0:
            return float(text)
    raise ConfigurationError(f"{CHECK_TIMEOUT} is {text!r}: it should be a positive number of seconds")
