"""The converted and checked values of a command's options."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import click

from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.option_table import Options
from orch_runtime.frontend.options.run_flags import FLAGS


@dataclass(frozen=True, slots=True)
class OptionValues:
    """A mapping from the click parameter name of each option, such as "keep_last", to its parsed value.

    `unset` has the names of the options that the user has not set anywhere.
    """

    by_key: Mapping[str, Any]
    unset: frozenset[str]

    @classmethod
    def of(cls, ctx: click.Context) -> OptionValues:
        """Return the values that click has read from the command line and the environment."""
        return cls(dict(ctx.params), frozenset(key for key in ctx.params if run_checks.is_default(ctx, key)))

    def updated(self, options: Options) -> OptionValues:
        """Parse the strings in `options`, and return a copy of this mapping that is updated with the results.

        Raises click.UsageError if a value is invalid.
        """
        values = {FLAGS[name].key: FLAGS[name].convert(texts) for name, texts in options.items()}
        return OptionValues({**self.by_key, **values}, self.unset.difference(values))

    def is_default(self, key: str) -> bool:
        return key in self.unset

    def __getitem__(self, key: str) -> Any:
        return self.by_key[key]
