"""The parsing of `--observer` and `--notify`, which select the plugins ("observers") that receive a job's events."""

from collections.abc import Mapping
from typing import Any

from orch_core import plugins
from orch_core.contracts import codec
from orch_runtime.frontend.options import typed_secrets
from orch_runtime.frontend.options.run_checks import refuse
from orch_runtime.frontend.options.secret_values import refuse_placeholders
from orch_runtime.local.known_secrets import revealed
from orch_runtime.observers.settings import STALL_AFTER_S, ObserverSettings


def read_observers(given: Mapping[str, Any]) -> str:
    """Validate options such as `--notify` and `--observer`, which select plugins that receive a job's events.

    Returns the plugins' settings serialized as one string, or "" if no such plugin is selected.
    """
    refuse_placeholders(given)
    stall_after_s = given.get("stall_after", STALL_AFTER_S)
    options: dict[str, dict[str, str]] = {name: {} for name in given.get("observer", ())}
    urls = typed_secrets.conceal(given.get("notify", ()))
    pairs = typed_secrets.conceal(given.get("observer_opt", ()))
    for pair in pairs:
        key, equals, value = pair.partition("=")
        name, _, key = key.rpartition(".")
        if not equals or not key.replace("-", "_").isidentifier():
            refuse("--observer-opt needs KEY=VALUE, such as path=events.log")
        if (name := name or (next(iter(options)) if len(options) == 1 else "")) not in options:
            refuse(f"--observer-opt {key} needs its plugin: give --observer NAME, and NAME.{key}=VALUE with several")
        options[name][key] = value
    if urls:
        options["notify"] = {"urls": "\n".join(dict.fromkeys(urls))}
    for name, values in options.items():
        plugins.installed().make_observer(name, revealed(values))
    return codec.encode(ObserverSettings(options, stall_after_s)).decode() if options else ""
