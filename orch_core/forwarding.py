"""The table of names that programs import from `orch_core`, although other distributions define them.

This is the only module of the core that names those distributions, apart from the type stubs for the same names.
Nothing is imported before it is used, so processes that do not train never load torch.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: A map from each forwarded name to the module that implements it.
FORWARDED = {
    "orch_core.init": "orch_runtime.worker.script_api.run",
    "orch_core.Run": "orch_runtime.worker.script_api.run",
    "orch_core.mixed": "orch_streams.mixing",
    "orch_core.shuffled": "orch_streams.shuffling",
    "orch_core.curves.file_format": "orch_runtime.curves.file_format",
    "orch_core.curves.reader": "orch_runtime.curves.reader",
    "orch_core.host_summary": "orch_runtime.host_summary",
    "orch_core.testing.checkpoint": "orch_testing.checkpoint",
    "orch_core.testing.consensus": "orch_testing.consensus",
    "orch_core.testing.fake_device": "orch_testing.fake_device",
    "orch_core.testing.live": "orch_testing.live",
    "orch_core.testing.netns": "orch_testing.netns",
    "orch_core.testing.sync": "orch_testing.sync",
}
#: The keys of FORWARDED that are functions or classes. All other keys are modules.
ATTRIBUTES = ("orch_core.init", "orch_core.Run", "orch_core.mixed", "orch_core.shuffled")


def name(attribute: str) -> Any:
    """Import and return an attribute of `orch_core`, such as `init`, that another distribution defines."""
    if (fullname := f"orch_core.{attribute}") not in ATTRIBUTES:
        raise AttributeError(f"module 'orch_core' has no attribute {attribute!r}")
    return getattr(_import(FORWARDED[fullname]), attribute)


def install() -> None:
    """Add the import hook that makes modules of orch's other packages importable as submodules of `orch_core`."""
    sys.meta_path.append(_Finder())


class _Finder:
    """An import hook that makes a module of another distribution importable as a submodule of `orch_core`."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname in FORWARDED and fullname not in ATTRIBUTES:
            return ModuleSpec(fullname, self)  # type: ignore[arg-type]  # Loader is slow to import
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates an empty module, which :meth:`exec_module` replaces with the real one."""

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules[placeholder.__name__] = _import(FORWARDED[placeholder.__name__])


def _import(module: str) -> ModuleType:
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
