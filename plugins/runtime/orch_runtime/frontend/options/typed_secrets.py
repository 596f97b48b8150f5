"""The removal of secrets from a command's arguments, before orch parses, stores or repeats them.

A secret in an argument is replaced by a reference to an environment variable: see
:mod:`orch_runtime.local.known_secrets`. One that was only typed, such as the login of a URL, first gets a variable.
The job then passes that variable on as it does those of `--secret`.
"""

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path

from orch_runtime.frontend.options.secret_values import hide_secrets
from orch_runtime.local import known_secrets, proc
from orch_runtime.local.known_secrets import LOGIN, LOGIN_PREFIX, REFERENCE

_HOST = re.compile(r"@([\w.-]*)", re.ASCII)


def conceal_command(words: Sequence[str]) -> list[str]:
    """Return the arguments `words` of a command that starts a job, with references in place of secrets.

    Weak secrets stay, because they may be part of an option or a path. :func:`conceal` removes them from the script's
    arguments once those are known.
    """
    variables = _values_of("--env", words)
    declare(_values_of("--secret", words), variables)
    adopt_variables(variables)
    return [*conceal(words, with_weak=False)]


def conceal(words: Sequence[str], *, with_weak: bool = True) -> tuple[str, ...]:
    """Return `words` with references in place of secrets, and hide those in this process's command line too."""
    for word in words:
        _adopt_logins(word)
    _mask_command_line()
    secrets = known_secrets.current()
    return tuple(secrets.conceal(word, with_weak=with_weak) for word in words)


def referenced(words: Iterable[str]) -> list[str]:
    """Return the names of the variables to which `words` refer. Raises MissingSecret if one cannot be resolved."""
    text = " ".join(words)
    known_secrets.current().reveal(text)
    return [*dict.fromkeys(match["name"] for match in REFERENCE.finditer(text))]


def declare(patterns: Sequence[str], variables: Sequence[str]) -> None:
    """Treat what the values of `--secret`, `patterns`, select as secrets, before those values are validated.

    `variables` has the values of `--env`, which override a pattern if they are written out.
    """
    stems = tuple(pattern.removesuffix("*") for pattern in patterns if pattern.endswith("*") and pattern != "*")
    written = {text.partition("=")[0] for text in variables if "=" in text}
    known_secrets.declare({name for name in os.environ if name in patterns or name.startswith(stems)} - written)


def adopt_variables(texts: Iterable[str]) -> None:
    """Export the credentials among the values of `--env`, such as ``HF_TOKEN=VALUE``, and the logins in any of them."""
    for name, equals, value in (text.partition("=") for text in texts):
        if equals and known_secrets.is_credential(name) and not REFERENCE.search(value):
            os.environ[name] = value
        _adopt_logins(value)


def _values_of(option: str, words: Sequence[str]) -> list[str]:
    joined = [word.partition("=")[2] for word in words if word.startswith(f"{option}=")]
    return joined + [value for name, value in pairwise(words) if name == option]


def _adopt_logins(text: str) -> None:
    """Export each login in the URLs of `text` that no variable has yet. The variable is named after the URL's host."""
    while "://" in text and (login := LOGIN.search(text := known_secrets.current().conceal(text, with_weak=False))):
        host = _HOST.match(text, login.end())
        stem = LOGIN_PREFIX + re.sub(r"\W", "_", host[1].upper() if host and host[1] else "URL")
        names = (stem if number == 1 else f"{stem}_{number}" for number in count(1))
        os.environ[next(name for name in names if name not in os.environ)] = login[0]


def _mask_command_line() -> None:
    """Overwrite the arguments that hold a secret in this process's memory, where `ps` of any user reads them."""
    secrets = known_secrets.current()
    with suppress(OSError, IndexError):
        words = os.fsdecode(Path("/proc/self/cmdline").read_bytes()).split("\0")
        public = {*hide_secrets(words)}
        masked = [
            b"*" * len(raw) if secrets.redact(word) != word or word not in public else raw
            for word, raw in zip(words, map(os.fsencode, words), strict=True)
        ]
        start = int(proc.fields(Path("/proc/self/stat").read_bytes())[proc.ARGUMENTS.start])
        if start and masked != [*map(os.fsencode, words)]:
            with open("/proc/self/mem", "r+b", buffering=0) as memory:
                os.pwrite(memory.fileno(), b"\0".join(masked), start)
