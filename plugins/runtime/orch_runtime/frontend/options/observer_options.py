"""The options that choose a job's observers, and the hiding of their values, which no message may quote."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from orch_core import plugins
from orch_core.contracts import codec
from orch_runtime.frontend.options.run_checks import checked_by, refuse, seconds
from orch_runtime.observers.settings import NOTIFY_VARIABLE, STALL_AFTER_S, ObserverSettings

NAMES = ("notify", "stall_after", "observer", "observer_opt")
SECRET_FLAGS = ("--notify", "--observer-opt")
HIDDEN = "..."


def observer_options() -> list[click.Option]:
    return [
        click.Option(
            ["--notify"],
            metavar="URL",
            multiple=True,
            envvar=NOTIFY_VARIABLE,
            help="Send a message to this Apprise URL when the job ends or stalls. Can be given several times.",
        ),
        click.Option(
            ["--stall-after"],
            metavar="SECONDS",
            type=float,
            default=STALL_AFTER_S,
            callback=checked_by(seconds),
            help=f"Report a stall to --notify and observers after this long without a step.  [{STALL_AFTER_S:g}]",
        ),
        click.Option(
            ["--observer"],
            metavar="NAME",
            multiple=True,
            help="Plugin that receives the job's events. Can be given several times.",
        ),
        click.Option(
            ["--observer-opt"],
            metavar="K=V",
            multiple=True,
            help="An option of that plugin; NAME.K=V if there are several. Can be given several times.",
        ),
    ]


def read_observers(given: Mapping[str, Any]) -> str:
    """Return `JobFile.observers` for click's parameters, after each plugin has accepted its options."""
    stall_after_s = given.get("stall_after", STALL_AFTER_S)
    options: dict[str, dict[str, str]] = {name: {} for name in given.get("observer", ())}
    urls, pairs = given.get("notify", ()), given.get("observer_opt", ())
    if HIDDEN in (*urls, *pairs):
        refuse(f"orch prints {HIDDEN} for the secret values of {' and '.join(SECRET_FLAGS)}: put the value there")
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
        plugins.installed().make_observer(name, values)
    return codec.encode(ObserverSettings(options, stall_after_s)).decode() if options else ""


def hide_secrets(words: Sequence[str], *, drops: bool = False) -> list[str]:
    """Return a command line with `HIDDEN` as the value of each secret option, or with `drops` without those options."""
    shown, remaining = [], iter(words)
    for word in remaining:
        name, equals, _ = word.partition("=")
        if name.replace("_", "-") not in SECRET_FLAGS:
            shown.append(word)
        elif (equals or next(remaining, None) is not None) and not drops:
            shown += [name, HIDDEN]
    return shown
