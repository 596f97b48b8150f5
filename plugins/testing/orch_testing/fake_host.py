"""A simulated host with several fake devices, which a test can break from outside the processes that use them.

::

    host = FakeHost.create(tmp_path / "devices", 4)
    job = LiveJob(tmp_path, script, workers=4, env=host.environment)    # the script calls `fake_device.install()`
    host.fail(2, "CUDA error: uncorrectable ECC error encountered")

Each device is a file in a folder. The file is empty while the device works.
"""

import os
from pathlib import Path
from typing import Literal

from orch_core.filesystem import write_atomically

VARIABLE = "ORCH_FAKE_DEVICES"  # the folder

ErrorType = Literal["RuntimeError", "AcceleratorError"]
HangPoint = Literal["operation", "synchronize"]


class FakeHost:
    """The fake devices of one host, numbered as they were at its creation."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @classmethod
    def create(cls, folder: Path, count: int) -> FakeHost:
        """Create `count` working devices in a new folder."""
        folder.mkdir(parents=True)
        host = cls(folder)
        for number in range(count):
            host.repair(number)
        return host

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which a process uses this host's devices."""
        return {VARIABLE: str(self._folder)}

    def fail(self, number: int, text: str, kind: ErrorType = "RuntimeError") -> None:
        """Make every further operation on a device raise an error with `text`, in any process."""
        self._set(number, f"{kind}\n{text}")

    def hang(self, number: int, at: HangPoint = "synchronize") -> None:
        """Make a device hang: in the host's next wait for it, as a GPU does, or already in its next operation."""
        self._set(number, at)

    def remove(self, number: int) -> None:
        """Make a device disappear. A process that uses it gets errors, and new processes count one device less."""
        (self._folder / str(number)).unlink()

    def repair(self, number: int) -> None:
        """Make a device work again, which also ends a hang."""
        self._set(number, "")

    def present(self) -> list[int]:
        """Return the numbers of the devices that have not disappeared."""
        return sorted(int(name) for name in os.listdir(self._folder) if name.isdigit())

    def fault(self, number: int) -> tuple[str, str]:
        """Return a device's `ErrorType` and the error's text, or its `HangPoint`, or empty strings if it works."""
        try:
            kind, _, text = (self._folder / str(number)).read_text().partition("\n")
        except FileNotFoundError:
            return "RuntimeError", "CUDA error: unspecified launch failure"
        return kind, text

    def _set(self, number: int, content: str) -> None:
        write_atomically(self._folder / str(number), content.encode())
