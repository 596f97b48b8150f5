"""orch: fault-tolerant distributed training for PyTorch.

This package holds what plugins are written against. A training script calls ``init``, and may use ``shuffled`` and
``mixed`` for streams. Those names come from other distributions, on first use: see :mod:`orch_core.forwarding`.
"""

from orch_core import forwarding
from orch_core.version import __version__

__all__ = ["Run", "__version__", "init", "mixed", "shuffled"]

__getattr__ = forwarding.name
forwarding.install()


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
