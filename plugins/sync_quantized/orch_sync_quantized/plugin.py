"""The entry point ``orch.sync:quantized``. It loads quickly, because torch is imported only to create the strategy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync


@hookimpl
def orch_make_sync() -> GradientSync:
    """Create the 8-bit quantization strategy, which has no options."""
    from orch_sync_quantized.strategy import Quantized

    return Quantized()
