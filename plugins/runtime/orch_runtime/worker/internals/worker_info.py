"""Control of what ``torch.utils.data.get_worker_info()`` returns, which PyTorch keeps in a private global variable.

Data sets call that function to split and seed themselves, so orch's loaders set the variable as a DataLoader would.
"""

import sys
from typing import Any

from torch.utils.data._utils import worker as torch_worker

WorkerInfo = torch_worker.WorkerInfo


class LaneInfo:
    """The object that `get_worker_info()` returns in a lane. It records reads of attributes that can split a stream."""

    def __init__(self, info: WorkerInfo) -> None:
        self._info = info
        self.asked = False
        self.splitters: set[str] = set()  # the packages that have read `num_workers`

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        self.asked |= name in ("id", "num_workers", "dataset")
        if name == "num_workers":
            self.splitters.add(str(sys._getframe(1).f_globals.get("__name__")).partition(".")[0])
        return getattr(self._info, name)


def swap_worker_info(info: WorkerInfo | LaneInfo | None) -> WorkerInfo | LaneInfo | None:
    """Make `get_worker_info()` return `info` in this process, and return the previous value."""
    previous = torch_worker._worker_info
    torch_worker._worker_info = info  # type: ignore[assignment]  # a LaneInfo has the same attributes
    return previous
