"""The release of the values that orch has replaced in the local variables of a running function.

Python keeps such a value until the function returns, because the running expression may have borrowed a reference to
it. A training function would thus keep the samples and outputs of every step. No reference is borrowed across a jump,
so the values can go once the function is back at the head of a loop. Python has no interface for that.
"""

import ctypes
import dis
import gc
import sys
from types import FrameType

_FOR_ITER = dis.opmap["FOR_ITER"]
_LOOPS = "orch_runtime.worker.loops"
_SCRIPT_LOADER = "orch_runtime.worker.user_code"  # its frame lies just outside the script's
_POINTER_BYTES = ctypes.sizeof(ctypes.c_void_p)


def release_at_loop_heads() -> None:
    """Release the overwritten values of all callers that are fetching the next item of a `for` loop."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and _KEPT_AT is not None:
        if (package := frame.f_globals.get("__package__")) == _SCRIPT_LOADER:
            return
        # Each read of `f_code` calls the audit hooks, so orch's own frames are skipped first.
        if package != _LOOPS and frame.f_code.co_code[frame.f_lasti] == _FOR_ITER:
            field = _pointer(frame, _KEPT_AT)
            if (kept := field.value) is not None:
                field.value = None
                ctypes.pythonapi.Py_DecRef(ctypes.c_void_p(kept))
        frame = frame.f_back


def _pointer(frame: FrameType, offset: int) -> ctypes.c_void_p:
    return ctypes.c_void_p.from_address(id(frame) + offset)


def _find_field() -> int | None:
    """Return the offset in a frame of the tuple with its overwritten values, or None if this Python keeps none."""
    frame = sys._getframe()
    probe = object()
    address = id(probe)
    frame.f_locals["probe"] = None
    tuples = {id(one) for one in gc.get_referents(frame) if type(one) is tuple and [*map(id, one)] == [address]}
    offsets = range(object.__basicsize__, FrameType.__basicsize__, _POINTER_BYTES)
    return next((offset for offset in offsets if _pointer(frame, offset).value in tuples), None)


_KEPT_AT = _find_field()
