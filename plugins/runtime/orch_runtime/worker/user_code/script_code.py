"""The distinction between the script's own modules, classes and frames and those of libraries."""

import functools
import os
import sys
from types import FrameType

from orch_runtime.local.own_code import is_installed_file
from orch_runtime.worker.internals.frame_variables import callers

FRAMEWORKS = {"accelerate", "datasets", "evaluate_modules", "lightning", "pytorch_lightning", "torch", "transformers"}

_training_packages: set[str] = set()  # installed packages that count as the script


def script_frames(frame: FrameType | None) -> list[FrameType]:
    """Return the frames of the script's own code, from `frame` outwards."""
    main = vars(sys.modules["__main__"])  # the worker's entry module has had that name, too
    named = ((caller, caller.f_globals.get("__name__", "")) for caller in callers(frame))
    return [
        caller for caller, name in named if (caller.f_globals is main if name == "__main__" else is_own_module(name))
    ]


def is_own(kind: type) -> bool:
    """Return whether a class belongs to the script, and not to Python, orch or an installed package."""
    return is_own_module(kind.__module__)


def is_of_framework(kind: type) -> bool:
    """Return whether a class belongs to PyTorch or to one of the frameworks that orch adapts."""
    return package_of(kind) in FRAMEWORKS


def is_own_module(name: str) -> bool:
    """Return whether the module of this name belongs to the script."""
    return name == "__main__" or _is_own_module(name)


@functools.cache
def _is_own_module(name: str) -> bool:
    package = name.partition(".")[0]
    file = getattr(sys.modules.get(name), "__file__", None)
    is_known_library = package in sys.stdlib_module_names or package in FRAMEWORKS or package.startswith("orch_")
    if file is None or is_known_library:
        return False
    if package in (_main_package(), *_training_packages):
        return True
    return not (is_installed_file(file) or is_installed_file(os.path.realpath(file)))


def count_as_script(frame: FrameType) -> None:
    """Treat the package whose code runs in `frame` as a part of the script, even if it is installed."""
    _training_packages.add(frame.f_globals.get("__name__", "").partition(".")[0])
    _is_own_module.cache_clear()


def _main_package() -> str:
    """Return the top-level package of a script that was started with ``python -m``.

    Return "" for any other script, and for TRL, which orch treats as a framework and not as the user's code.
    """
    package = (getattr(sys.modules["__main__"], "__package__", None) or "").partition(".")[0]
    return "" if package == "trl" else package


def package_of(kind: type) -> str:
    """Return the name of the top-level package that defines a class."""
    return str(kind.__module__).partition(".")[0]
