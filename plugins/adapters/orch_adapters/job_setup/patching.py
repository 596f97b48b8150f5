"""Replacements for functions of the standard library that can be pickled, and so do not change data sets' hashes."""

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any


class _Replacement(functools.partial[Any]):
    """A callable that is pickled by name and, like a built-in function, never becomes a bound method."""

    __name__: str

    def __reduce__(self) -> str:
        return self.__name__

    def __get__(self, *_: object) -> "_Replacement":
        return self


def replace_function(name: str, wrapper: Callable[..., Any], module: ModuleType, *aliases: ModuleType) -> None:
    """Replace a function in `module` and in `aliases` by `wrapper`, whose first argument is the original."""
    plain = getattr(module, name)
    replacement = functools.wraps(plain)(_Replacement(wrapper, plain))
    replacement.__module__ = module.__name__
    for owner in (module, *aliases):
        setattr(owner, name, replacement)
