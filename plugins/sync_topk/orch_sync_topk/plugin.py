"""The entry point ``orch.sync:topk``. It loads quickly, because torch is imported only to create the strategy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from orch_core.contracts.errors import PluginError
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [
        Option("ratio", float, 0.01, "share of its gradient's entries that each shard sends"),
        Option("warm-up", int, 0, "number of steps at the beginning that send complete gradients"),
    ]


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync:
    """Create the top-k strategy. Raises PluginError if `ratio` is not in (0, 1] or `warm-up` is negative."""
    ratio = float(options["ratio"])
    warm_up = int(options["warm-up"])
    if not 0 < ratio <= 1:
        raise PluginError(f"option ratio of the sync plugin 'topk' should be above 0 and at most 1, not {ratio:g}")
    if warm_up < 0:
        raise PluginError(f"option warm-up of the sync plugin 'topk' should be at least 0, not {warm_up}")
    from orch_sync_topk.strategy import TopK

    return TopK(ratio, warm_up)
