"""Conversion between the words of `orch run` and a table of its options, in which command lines can be merged."""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from functools import cache

import click

from orch_runtime.frontend.options.observer_options import hide_secrets
from orch_runtime.frontend.options.run_flags import declared

Options = dict[str, tuple[str, ...]]  # "--workers": ("3",). A flag has no value, and only repeatable options several

KEYED = ("--sync-opt", "--guard-opt", "--observer-opt", "--consensus-opt", "--on-opt")  # their values are KEY=VALUE
SECRET = re.compile(r"(token|secret|passw|credential|key)\w*=|://[^/]*@", re.IGNORECASE)


@cache
def by_flag() -> Mapping[str, click.Option]:
    return {param.opts[0]: param for param in declared() if isinstance(param, click.Option)}


def parse(words: Sequence[str]) -> Options:
    """Return the options with which `words` begin, up to the script or the first unknown word."""
    options: Options = {}
    remaining = iter(words)
    for word in remaining:
        name, equals, value = word.partition("=")
        flag = name.replace("_", "-")
        if flag == "-m" or (option := by_flag().get(flag)) is None:
            break
        earlier = options.get(flag, ()) if option.multiple else ()
        options[flag] = () if option.is_flag else (*earlier, value if equals else next(remaining, ""))
    return options


def of_environment(environment: Mapping[str, str]) -> Options:
    """Return the options that variables such as ORCH_GUARD set."""
    return {
        flag: tuple(value.split()) if option.multiple else (value,)
        for flag, option in by_flag().items()
        if option.envvar and (value := environment.get(str(option.envvar), "").strip())
    }


def as_words(options: Options) -> tuple[str, ...]:
    words: list[str] = []
    for flag, values in options.items():
        words += [word for value in values for word in (flag, value)] or [flag]
    return tuple(words)


def shown(options: Options) -> str:
    """Format options for a message, without the values that look like secrets."""
    return shlex.join("..." if SECRET.search(word) else word for word in hide_secrets(as_words(options)))


def without(options: Options, flags: Iterable[str]) -> Options:
    excluded = set(flags)
    return {flag: values for flag, values in options.items() if flag not in excluded}
