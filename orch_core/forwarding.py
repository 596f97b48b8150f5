"""The functions and classes that programs import from `orch_core`, although other distributions define them.

Nothing is imported before it is used, so processes that do not train never load torch.
"""

from importlib import import_module
from types import ModuleType
from typing import Any

#: A map from each forwarded name to the module that implements it.
FORWARDED = {
    "init": "orch_runtime.worker.script_api.run",
    "Run": "orch_runtime.worker.script_api.run",
    "mixed": "orch_streams.mixing",
    "shuffled": "orch_streams.shuffling",
}


def name(attribute: str) -> Any:
    """Import and return an attribute of `orch_core`, such as `init`, that another distribution defines."""
    if attribute not in FORWARDED:
        raise AttributeError(f"module 'orch_core' has no attribute {attribute!r}")
    return getattr(import_required(FORWARDED[attribute]), attribute)


def import_required(module: str) -> ModuleType:
    """Import `module`. If its distribution is missing, the error has the command that installs it."""
    package = module.partition(".")[0]
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        if error.name != package:
            raise
        from orch_core.extras import install_command

        command = install_command(package.removeprefix("orch_"))
        raise ModuleNotFoundError(f"{package} is not installed: run {command}", name=package) from None
