"""The entry point ``orch.sync:paramserver``.

It loads quickly, because torch is imported only to create the strategy.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync


@hookimpl
def orch_add_options() -> list[Option]:
    return [
        Option("servers", int, 0, "dedicated servers, which own all parameters; 0: the workers own them"),
        Option("copies", int, 2, "owners of each parameter: they keep its optimizer state and update it"),
    ]


@hookimpl
def orch_count_servers(options: Mapping[str, OptionValue]) -> int:
    """Return the option `servers`: the number of extra processes that act as dedicated parameter servers.

    Raises ConfigurationError if the number is negative.
    """
    return _at_least("servers", options, 0, "0 shares the parameters out among the workers")


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> "GradientSync":
    """Create the parameter-server strategy. Raises ConfigurationError if the option `copies` is less than 1."""
    from orch_sync_paramserver.strategy import ParameterServer

    return ParameterServer(_at_least("copies", options, 1, "with 2 a parameter's state survives a death"))


def _at_least(name: str, options: Mapping[str, OptionValue], minimum: int, advice: str) -> int:
    value = options[name]
    if not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"--sync-opt {name}={value}: give a number from {minimum} on; {advice}")
    return value
