"""A helper that returns freed heap memory to the operating system after a page visit has used a lot of it."""

import ctypes
import gc


def release() -> None:
    """Collect garbage, and return free heap pages to the operating system, which glibc would otherwise keep."""
    gc.collect()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # musl neither has nor needs malloc_trim
        trim(0)
