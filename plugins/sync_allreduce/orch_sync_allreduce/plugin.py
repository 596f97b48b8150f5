"""The entry point ``orch.sync:allreduce``. It loads quickly, because torch is imported only to create the strategy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [
        Option("algorithm", str, "hierarchy", "who sends to whom; the result is the same", ("hierarchy", "ring")),
        Option("dtype", str, "float32", "in which gradients are sent and added", ("float32", "bfloat16")),
    ]


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync:
    """Create the all-reduce strategy that the options select."""
    from orch_sync_allreduce.ring import Ring
    from orch_sync_allreduce.strategy import AllReduce

    strategy = Ring() if options.get("algorithm") == "ring" else AllReduce()
    strategy.adds_bfloat16 = options["dtype"] == "bfloat16"
    return strategy
