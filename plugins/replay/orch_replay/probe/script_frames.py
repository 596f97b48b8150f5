"""The search for the line of the script, or of its model's library, that has caused a call."""

from types import FrameType

from orch_runtime.api.training import is_orch_module

MACHINERY = ("torch", "accelerate", "contextlib", "functools", "threading", "runpy")


def script_frame(frame: FrameType | None) -> FrameType | None:
    """Return the innermost of `frame` and its callers that belongs neither to PyTorch nor to orch."""
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        if name.partition(".")[0] not in MACHINERY and not is_orch_module(name):
            return frame
        frame = frame.f_back
    return None
