"""A job's options and script arguments as a flat mapping, in which two jobs can be compared."""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from orch_core.contracts import codec
from orch_core.contracts.job import JobSpec

#: Fields that identify a job or a start of it, and say nothing about how it trains.
IGNORED: Final = frozenset(
    {"name", "args", "resume", "auto_resume", "version", "cluster.folder", "cluster.code", "code.stored_at"}
)
POSITIONAL: Final = "arguments"
_FLAG: Final = re.compile(r"--?[^\d.-].*", re.DOTALL)  # not a negative number
_ASSIGNMENT: Final = re.compile(r"[\w.+/]+=.*", re.DOTALL)  # as Hydra takes them


def of(spec: JobSpec) -> dict[str, str]:
    """Return the script's arguments, such as ``--lr``, followed by orch's own options, such as ``workers``."""
    fields = codec.to_json(replace(spec, start_options=None))  # those repeat the other fields
    options = {name: value for name, value in _flat(fields) if name not in IGNORED}
    return _arguments(spec.args) | options


def differences(settings: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the names whose values are not the same in all of `settings`."""
    names = dict.fromkeys(name for one in settings for name in one)
    differing = [name for name in names if len({one.get(name) for one in settings}) > 1]
    return sorted(differing, key=lambda name: not name.startswith("-"))


def _flat(fields: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in fields.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        elif value is not None:
            yield prefix + name, str(value)


def _arguments(words: Sequence[str]) -> dict[str, str]:
    """Group a command line by flag. Without the script's parser, a flag is taken to own the words up to the next."""
    found: dict[str, list[str]] = {}
    owner = POSITIONAL
    for word in words:
        name, equals, value = word.partition("=")
        if _FLAG.fullmatch(word):
            found.setdefault(name, []).extend([value] if equals else [])
            owner = POSITIONAL if equals else name
        elif owner == POSITIONAL and _ASSIGNMENT.fullmatch(word):
            found.setdefault(f"{name}=", []).append(value)
        else:
            found.setdefault(owner, []).append(word)
    return {name: values[0] if len(values) == 1 else shlex.join(values) or "given" for name, values in found.items()}
