"""orch: fault-tolerant distributed training for PyTorch.

This package defines the interfaces for plugins. Training scripts use ``init``, ``Run``, ``shuffled`` and ``mixed``,
which :mod:`orch_core.forwarding` imports from orch's other packages on first use.

Attributes:
    __version__: The installed version of orch-core.
"""

from orch_core import forwarding
from orch_core.version import __version__

__all__ = ["Run", "__version__", "init", "mixed", "shuffled"]

__getattr__ = forwarding.name


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
