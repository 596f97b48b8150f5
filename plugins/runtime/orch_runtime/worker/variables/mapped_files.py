"""The test for a tensor or array whose elements are those of a file, as with `numpy.memmap`.

They are no part of the training state: the file keeps them, and other programs may change it.
"""

import functools
from pathlib import Path

import numpy as np
from torch import Tensor

from orch_runtime.worker.variables.object_changes import is_dense

IN_MEMORY = ("/dev/", "/memfd:", "/SYSV")  # the paths of shared memory


def is_in_file(value: Tensor | np.ndarray) -> bool:
    """Return whether a write to `value` changes a file."""
    if isinstance(value, np.ndarray):
        return not value.flags.owndata and _is_mapped(value.ctypes.data, value.nbytes)
    is_borrowed = is_dense(value) and value.is_cpu and not value.untyped_storage().resizable()
    return is_borrowed and _is_mapped(value.data_ptr(), value.nbytes)


@functools.lru_cache(1024)
def _is_mapped(address: int, size: int) -> bool:
    """Look up `address` in the process's mappings. `size` only tells a later value at that address from this one."""
    for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
        addresses, permissions, _, _, _, *path = line.split(maxsplit=5)
        start, stop = (int(text, 16) for text in addresses.split("-"))
        if start <= address < stop:
            return permissions.endswith("s") and any(not name.startswith(IN_MEMORY) for name in path)
    return False
