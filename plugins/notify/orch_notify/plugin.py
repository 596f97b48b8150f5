"""The plugin's hooks. `--notify URL` selects this observer, and sets its option."""

from collections.abc import Mapping, Sequence

from orch_core.contracts.observer import Observer
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [Option("urls", str, "", "Apprise URLs, one on each line")]


@hookimpl
def orch_make_observer(options: Mapping[str, OptionValue]) -> Observer:
    from orch_notify.notifier import Notifier

    return Notifier(str(options["urls"]).strip().split("\n"))
