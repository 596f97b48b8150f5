"""The global settings of a process that change what a function computes, and that its workers therefore receive."""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, reduce
from typing import Any, Final

import torch

Accessors = tuple[Callable[[], Any], Callable[[Any], None]]


def _of_backends(*path: str) -> Accessors:
    def owner() -> object:
        return reduce(getattr, path[:-1], torch.backends)

    return lambda: getattr(owner(), path[-1]), lambda value: setattr(owner(), path[-1], value)


#: The getter and the setter of each setting. A general setting precedes those that it also changes.
SETTINGS: Final[Mapping[str, Accessors]] = {
    "arguments": (lambda: sys.argv[1:], partial(sys.argv.__setitem__, slice(1, None))),
    "dtype": (torch.get_default_dtype, torch.set_default_dtype),
    "device": (lambda: torch.get_default_device().type, torch.set_default_device),
    "matmul precision": (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    "deterministic": (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    **{
        name: _of_backends(*name.split("."))
        for name in (
            *(f"cudnn.{flag}" for flag in ("enabled", "benchmark", "deterministic", "allow_tf32")),
            *(f"{part}fp32_precision" for part in ("", "cudnn.", "cudnn.conv.", "cudnn.rnn.", "cuda.matmul.")),
        )
    },
}


def read_settings() -> dict[str, object]:
    """Return the values of the settings in this process."""
    values = {}
    for name, (get, _) in SETTINGS.items():
        # Older versions of torch lack `fp32_precision`. Once that is used, newer ones refuse to read the older flags.
        with suppress(AttributeError, RuntimeError):
            values[name] = get()
    return values


def apply_settings(values: Mapping[str, object]) -> None:
    """Change those settings of this process that differ from `values`."""
    for name, value in values.items():
        if read_settings().get(name, value) != value:
            SETTINGS[name][1](value)
