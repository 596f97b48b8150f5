"""The environment variables that the options `--env` and `--secret` pass to a job.

For `--env`, the names and values are stored in the job's settings when a run starts. For `--secret`, only the names are
stored. Each process that starts agents or workers reads the secret values from its own environment. The same holds for
a secret that is part of an argument or of a value of `--env`.
"""

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_runtime.frontend.options import typed_secrets
from orch_runtime.frontend.options.flag_lists import names_where
from orch_runtime.frontend.options.run_checks import refuse
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.options.variable_checks import NAME, literals
from orch_runtime.local import known_secrets
from orch_runtime.mode_traits import traits_of

#: The variables that orch sets or removes for a job's processes.
OF_ORCH = re.compile(
    r"ORCH_(HOME|JOB|TOKEN|SECRETS|MACHINE|WORKER|COORDINATORS|SUBMITTED_FROM)|(LOCAL_|GROUP_)?RANK"
    r"|(LOCAL_)?WORLD_SIZE|MASTER_(ADDR|PORT)"
)
#: The options whose values may hold secrets, because their readers resolve references.
MAY_HOLD_SECRETS = ("--env", "--notify", "--observer-opt")


def with_variables(spec: JobSpec, given: Mapping[str, Any]) -> JobSpec:
    """Return `spec` with the environment variables that `--env` and `--secret` pass to the job.

    The result has references in place of secrets. Raises a usage error if one of the named variables is not set, or if
    an option in `given` holds a secret that orch would have to store.
    """
    texts = given.get("env", ())
    named = given.get("secret", ())
    written = literals(texts)
    if both := sorted(written.keys() & {*named}):
        refuse(f"--env {both[0]}=... and --secret {both[0]} exclude each other: give one of them")
    secrets = [name for name in _expand("--secret", named) if name not in written]
    copied = _expand("--env", [text for text in texts if "=" not in text and text not in written])
    variables = {name: os.environ[name] for name in copied if name not in secrets} | written
    for name in (*variables, *secrets):
        _check(name, variables.get(name, os.environ.get(name, "")))
    if "PYTHONHASHSEED" in variables and traits_of(spec.mode).uses_protocol:
        refuse("orch derives PYTHONHASHSEED from the job's seed: give --seed instead")
    known_secrets.declare(secrets)
    _refuse_stored_secrets(given)
    args = typed_secrets.conceal(spec.args)
    variables = dict(zip(variables, typed_secrets.conceal([*variables.values()]), strict=True))
    of_observers = typed_secrets.conceal([*given.get("notify", ()), *given.get("observer_opt", ())])
    referenced = typed_secrets.referenced([*args, *variables.values(), *of_observers, spec.mode_settings])
    secrets += [name for name in referenced if name not in secrets]
    known_secrets.declare(secrets)
    variables = {name: value for name, value in variables.items() if name not in secrets}
    return replace(spec, args=args, variables=variables, secrets=tuple(secrets))


def values_of(spec: JobSpec) -> dict[str, str]:
    """Return the variables that `--env` sets for a job, with their secrets. Raises MissingSecret."""
    return known_secrets.revealed(spec.variables)


def require_secrets(spec: JobSpec, advice: str) -> None:
    """Check that every environment variable named with `--secret` is set in this process.

    Otherwise raise a ConfigurationError whose message ends with `advice`.
    """
    if missing := [name for name in spec.secrets if not os.environ.get(name)]:
        raise ConfigurationError(
            f"job {spec.name} needs {', '.join(missing)} (--secret), which is not set here: {advice}"
        )


@contextmanager
def exported(texts: Sequence[str]) -> Iterator[None]:
    """Set the variables given as `--env NAME=VALUE` in this process for the duration of a `with` block.

    The checks before a job starts need them, because they may select the GPUs or the server that stores checkpoints.
    A variable that has turned out to be a secret stays set, because the job has it nowhere else.
    """
    typed_secrets.adopt_variables(texts)
    values = known_secrets.revealed(literals(texts))
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if known_secrets.is_declared(name):
                continue
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _refuse_stored_secrets(given: Mapping[str, Any]) -> None:
    for flag in FLAGS.values():
        if flag.name not in MAY_HOLD_SECRETS and (value := given.get(flag.key)):
            [text] = typed_secrets.conceal([str(value)], with_weak=False)
            if found := known_secrets.REFERENCE.search(text):
                is_login = found["form"] == "login"
                refuse(
                    f"{flag.name} holds {'the login of a URL' if is_login else 'the value of ' + found['name']}, which "
                    f"orch would have to store: pass credentials in environment variables, with --secret NAME"
                )


def _expand(option: str, names: Iterable[str]) -> list[str]:
    """Expand names and patterns such as `NCCL_*` to the names of matching environment variables.

    Raises a usage error if one matches nothing. For `--secret`, an empty variable counts as missing.
    """
    present = sorted(
        name for name, value in os.environ.items() if NAME.fullmatch(name) and (value or option == "--env")
    )
    selected: list[str] = []
    for name in names:
        stem, star, _ = name.partition("*")
        matches = [
            variable
            for variable in present
            if variable == name or (star and variable.startswith(stem) and not _is_reserved(variable))
        ]
        if not matches:
            refuse(_missing(option, name))
        selected += matches
    return [*dict.fromkeys(selected)]


def _missing(option: str, name: str) -> str:
    if option == "--secret" and (not name.isupper() or name in os.environ.values()):  # it may be a value
        return "--secret names a variable that is not set here: export the variable, and give its name without a $"
    if name.endswith("*"):
        return f"{option} '{name}' matches no variable here: export them first"
    if option == "--secret":
        return f"--secret {name} is empty or not set here: export {name} first"
    return f"--env {name} is not set here: export {name} first, or give --env {name}=VALUE"


def _is_reserved(name: str) -> bool:
    return bool(OF_ORCH.fullmatch(name) or _option_of(name))


def _option_of(name: str) -> str:
    return "".join(names_where(lambda flag: flag.variable == name))


def _check(name: str, value: str) -> None:
    if option := _option_of(name):
        refuse(f"{name} sets an option of orch, and cannot be passed to the job: give {option} {FLAGS[option].metavar}")
    if OF_ORCH.fullmatch(name):
        refuse(f"orch sets {name} for the job's processes itself: leave it out of --env and --secret")
    try:
        value.encode()
    except UnicodeEncodeError:
        refuse(f"the value of {name} is not valid UTF-8: encode it, for example with base64")
