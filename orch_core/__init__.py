"""orch: fault-tolerant distributed training for PyTorch.

A training script calls ``init``, and may use ``shuffled`` and ``mixed`` for streams. These names are imported on first
use, so that processes that do not train (the command line, a coordinator) never load torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from orch_core.worker.run import Run, init, mixed, shuffled

__all__ = ["Run", "__version__", "init", "mixed", "shuffled"]
__version__ = "0.1.0"


def __getattr__(name: str) -> Any:
    if name in __all__:
        return getattr(import_module("orch_core.worker.run"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
