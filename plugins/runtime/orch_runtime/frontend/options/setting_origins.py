"""The table of `orch run --show-config`, which lists each setting with its origin."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import click

from orch_runtime.frontend.options.config_file import ONLY_TYPED
from orch_runtime.frontend.options.option_words import KEYED, Options, by_flag, shown

ENVIRONMENT, RESUMED = "environment", "resumed job"
VALUE_WIDTH = 24


@dataclass(frozen=True, slots=True)
class SettingOrigins:
    """The options that apply to a job, and those that each source has offered, the strongest source first."""

    options: Options
    sources: Mapping[str, Options]

    def table(self, derived: Mapping[str, tuple[object, str]]) -> str:
        """Return a line for each value, the defaults last. `derived` has computed defaults, with their origins."""
        rows = [row for flag in self.options for row in self._rows(flag)]
        for flag, option in by_flag().items():
            if flag not in self.options and option.expose_value and not option.hidden:
                value, origin = derived.get(flag, (_default(option), "default"))
                rows.append((flag, str(value), origin))
        width = max(map(len, by_flag()))
        return "\n".join(
            f"{flag[2:]:{width}}{value:{VALUE_WIDTH}}  {origin}"
            for flag, value, origin in rows
            if flag not in ONLY_TYPED
        )

    def _rows(self, flag: str) -> Iterator[tuple[str, str, str]]:
        latest = {
            (one.partition("=")[0].replace("_", "-") if flag in KEYED else one): one for one in self.options[flag]
        }
        each: list[tuple[str, ...]] = [(one,) for one in latest.values()]
        for values in each or [()]:
            names = (name for name, source in self.sources.items() if flag in source and {*values} <= {*source[flag]})
            if (origin := next(names, RESUMED)) == ENVIRONMENT:
                origin += f" ({by_flag()[flag].envvar})"
            yield flag, shown({flag: values}).partition(" ")[2] or "true", origin


def _default(option: click.Option) -> str:
    if option.is_flag:
        return "false"
    return (str(option.default) if isinstance(option.default, str | int | float) else "") or "-"
