"""Control of what ``torch.utils.data.get_worker_info()`` returns, which PyTorch keeps in a private global variable.

Data sets call that function to split and seed themselves, so orch's loaders set the variable as a DataLoader would.
"""

from typing import Any

from torch.utils.data._utils import worker as torch_worker

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.utils.data._utils.worker._worker_info",
    reason="Makes get_worker_info() work in orch's loader processes, and while a stream is read.",
)

WorkerInfo = torch_worker.WorkerInfo


def swap_worker_info(info: Any) -> WorkerInfo | None:
    """Make `get_worker_info()` return `info`, a WorkerInfo or a stand-in for one, and return the previous value."""
    previous = torch_worker._worker_info
    PATCH.set(torch_worker, "_worker_info", info)
    return previous
