"""The sandbox and the tolerances of `orch check`, for orch's other commands. They may change in any release."""

from typing import Any

from orch_check.compare import LOW_PRECISION, MEASUREMENT, TOLERANCE, WEIGHT_TOLERANCE
from orch_check.isolation import Sandbox, isolation_options, last_output, remove, sandbox_in_scratch
from orch_check.probe import disable_trackers
from orch_check.sandbox import SHARED

__all__ = [
    "LOW_PRECISION",
    "MEASUREMENT",
    "SHARED",
    "TOLERANCE",
    "WEIGHT_TOLERANCE",
    "Sandbox",
    "disable_trackers",
    "isolation_options",
    "last_output",
    "remove",
    "sandbox_in_scratch",
    "sketch",
]


def sketch(tensor: Any) -> list[float]:
    """Return a small linear summary of a tensor. Only this call imports PyTorch."""
    from orch_check.probe import tensor_sketch

    return tensor_sketch.sketch(tensor)
