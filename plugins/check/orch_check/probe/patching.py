"""Tools to patch a module as soon as it has been imported."""

import functools
import sys
from collections.abc import Callable
from typing import Any

from orch_runtime.api.probe import ImportHooks

IMPORTS = ImportHooks()  # `install` adds it to sys.meta_path


def after_import(name: str, patch: Callable[[Any], object]) -> None:
    """Call `patch` with the module `name` once it has been imported."""
    IMPORTS.after(name, lambda: patch(sys.modules[name]))


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the function `name` of a class or module by ``wrapper(original, *args, **kwargs)``."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, wrapped)
