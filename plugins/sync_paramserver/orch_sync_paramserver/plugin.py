"""The entry point ``orch.sync:paramserver``.

It loads quickly, because torch is imported only to create the strategy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync

OWNERS = "owners"
PUSH_PULL = "push-pull"


@hookimpl
def orch_add_options() -> list[Option]:
    return [
        Option("servers", int, 0, "dedicated servers, which own all parameters; 0: the workers own them"),
        Option("copies", int, 2, "owners of each parameter: they keep its optimizer state and update it"),
        Option("move_mb", int, 32, "MiB of table rows that a server receives before each step, while rows move"),
        Option(
            "dense",
            str,
            OWNERS,
            "owners: divide the optimizer state; push-pull: the servers add the gradients instead",
            choices=(OWNERS, PUSH_PULL),
        ),
    ]


@hookimpl
def orch_count_servers(options: Mapping[str, OptionValue]) -> int:
    """Return the option `servers`: the number of extra processes that act as dedicated parameter servers.

    Raises ConfigurationError if the number is negative, or zero although servers should add the gradients.
    """
    if options.get("dense") == PUSH_PULL:
        return _at_least("servers", options, 1, "with dense=push-pull, dedicated servers add the gradients")
    return _at_least("servers", options, 0, "0 shares the parameters out among the workers")


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync:
    """Create the parameter-server strategy. Raises ConfigurationError for an option that is out of range."""
    from orch_sync_paramserver.push_pull import PushPull
    from orch_sync_paramserver.strategy import ParameterServer

    options = {option.name: option.default for option in orch_add_options()} | dict(options)
    strategy = ParameterServer(
        _at_least("copies", options, 1, "with 2 a parameter's state survives a death"),
        servers=orch_count_servers(options),
        move_mb=_at_least("move_mb", options, 1, "a larger one restores lost copies in fewer, slower steps"),
    )
    return PushPull(strategy.block_placement()) if options["dense"] == PUSH_PULL else strategy


def _at_least(name: str, options: Mapping[str, OptionValue], minimum: int, advice: str) -> int:
    value = options[name]
    if not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"--sync-opt {name}={value}: give a number from {minimum} on; {advice}")
    return value
