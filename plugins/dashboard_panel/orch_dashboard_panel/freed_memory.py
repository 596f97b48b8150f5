"""The return of freed memory to the operating system, for servers whose visits each need a lot of it briefly."""

import ctypes
import gc


def release() -> None:
    """Collect garbage, and return the heap's free pages. glibc would keep them, in one arena for each thread."""
    gc.collect()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # musl has none, and needs none
        trim(0)
