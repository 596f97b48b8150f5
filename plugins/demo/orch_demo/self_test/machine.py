"""The devices on which the self-test trains, as `orch doctor` has found them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self


@dataclass(frozen=True, slots=True)
class Machine:
    """This host's accelerators. `collective` names the backend, such as "nccl", that must connect them, or is empty."""

    kind: str = "cpu"
    devices: int = 0
    collective: str = ""

    @classmethod
    def from_findings(cls, findings: Sequence[Mapping[str, Any]]) -> Self | None:
        """Return the machine that the findings of `orch doctor --json` describe, or None if PyTorch has not replied."""
        facts = {one["topic"]: one["facts"] for one in findings}
        if "transport" not in facts:
            return None
        if not (devices := sum(topic.startswith("device ") for topic in facts)):
            return cls()
        transport = facts["transport"]["transport"]
        return cls(facts["pytorch"]["kind"], devices, transport if devices > 1 and transport != "links" else "")

    @property
    def workers(self) -> int:
        """The number of a job's workers: one for each device, and at least two, so that one can be killed."""
        return max(2, self.devices)

    def __str__(self) -> str:
        if not self.devices:
            return "the CPU"
        if self.devices == 1:
            return f"one {self.kind} device"
        return f"{self.devices} {self.kind} devices {f'with {self.collective}' if self.collective else 'over links'}"
