"""The entry point ``orch.sync:powersgd``. It loads quickly, because torch is imported only to create the strategy."""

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
        Option("rank", int, 4, "columns of the two small matrices that replace a gradient matrix"),
        Option("warm-up", int, 0, "number of steps at the beginning that send complete gradients"),
    ]


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync:
    """Create the PowerSGD strategy. Raises PluginError if `rank` is less than 1 or `warm-up` is negative."""
    for name, minimum in (("rank", 1), ("warm-up", 0)):
        if int(options[name]) < minimum:
            raise PluginError(
                f"option {name} of the sync plugin 'powersgd' should be at least {minimum}, not {options[name]}"
            )
    from orch_sync_powersgd.strategy import PowerSGD

    return PowerSGD(rank=int(options["rank"]), warm_up=int(options["warm-up"]))
