"""The translation of keyword arguments into the options of `orch run`, based on that command's own declarations."""

import os
from collections.abc import Iterator, Mapping

import click

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.cli import declared


def option_words(options: Mapping[str, object]) -> list[str]:
    """Return the command-line words for `options`, whose values `orch run` then checks. Raises ConfigurationError."""
    known = {name: one for one in declared() if isinstance(one, click.Option) for name in one.opts}
    words: list[str] = []
    for key, value in options.items():
        flag = f"--{key.replace('_', '-')}"
        words += _words(known[flag], key, value) if flag in known else [flag]  # `orch run` suggests a similar one
    return words


def as_word(value: object, what: str) -> str:
    """Return a string, a number or a path as a word of a command line. `what` names the value in an error."""
    if isinstance(value, str | bytes | os.PathLike):
        return os.fsdecode(value)
    if not hasattr(value, "__float__") or getattr(value, "shape", None):
        raise ConfigurationError(f"{what} must be a string, a number or a path, not {type(value).__name__}")
    return str(value.item() if hasattr(value, "item") else value)


def _words(option: click.Option, key: str, value: object) -> Iterator[str]:
    if value is None:
        return
    if option.is_flag != isinstance(value, bool):
        raise ConfigurationError(f"{key}={value!r}: give {'True or False' if option.is_flag else option.metavar}")
    if option.is_flag:
        yield from option.opts[:1] if value else ()
        return
    values = [value]
    if option.multiple and isinstance(value, Mapping):
        values = [name if one is None else f"{name}={_setting(one, key)}" for name, one in value.items()]
    elif option.multiple and isinstance(value, list | tuple):
        values = [*value]
    for one in values:
        yield from (option.opts[0], as_word(one, key))


def _setting(value: object, key: str) -> str:
    return str(value).lower() if isinstance(value, bool) else as_word(value, f"each value of {key}")
