"""The parts of a command line of `orch run`: orch's own options, the script, and the script's arguments.

orch's options end at SCRIPT, at `-m MODULE` or at `--`. Nothing after that is parsed, so a script may have flags with
any name.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from orch_core.contracts.wrapper import Wrapper
from orch_runtime.frontend.options.flag_lists import names_where


@dataclass(frozen=True, slots=True)
class Split:
    """An `orch run` command line split into orch's own options, the script or module, and the script's arguments."""

    own: tuple[str, ...]
    script: str | None
    module: bool
    args: tuple[str, ...]
    wrapper: Wrapper | None = None


def split_run(argv: Sequence[str], takes_value: frozenset[str]) -> Split:
    """Split a command line into orch's own options, the script, and the script's arguments.

    `takes_value` contains the options that consume the following word as their value.
    """
    at = 0
    while at < len(argv):
        word = argv[at]
        if word in ("-m", "--"):
            return Split(tuple(argv[:at]), next(iter(argv[at + 1 :]), None), word == "-m", tuple(argv[at + 2 :]))
        if word.startswith("-m"):
            return Split(tuple(argv[:at]), word[2:], True, tuple(argv[at + 1 :]))
        if not word.startswith("-") or word == "-":
            return Split(tuple(argv[:at]), word, False, tuple(argv[at + 1 :]))
        at += 2 if with_dashes(word) in takes_value else 1
    return Split(tuple(argv), None, False, ())


def split_own(argv: Sequence[str]) -> tuple[str, ...]:
    """Return the leading arguments of `orch run` that are options for orch, up to the script's name."""
    return split_run(argv, frozenset(names_where(lambda flag: not flag.is_switch))).own


def script_words(script: str, args: Sequence[str], *, module: bool, wrapper: Wrapper | None = None) -> tuple[str, ...]:
    """Build the part of an `orch run` command line that names the program and its arguments.

    The program is a script, `-m MODULE`, or a launch command such as `accelerate launch` (`wrapper`).
    """
    if wrapper is not None:
        return (*wrapper.words, *args)
    if module:
        return ("-m", script, *args)
    return (*(["--"] if script.startswith("-") else []), script, *args)


def value_of(option: str, own: Sequence[str]) -> str | None:
    """Return the last value given for `option` in the unvalidated command-line arguments `own`, or None."""
    found = None
    for at, word in enumerate(own):
        name, equals, value = word.partition("=")
        if with_dashes(name) == option:
            found = value if equals else own[at + 1] if at + 1 < len(own) else None
    return found


def with_dashes(name: str) -> str:
    return name.replace("_", "-")
