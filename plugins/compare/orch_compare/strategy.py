"""A sync strategy with its options, as the command line names it."""

from collections.abc import Mapping
from dataclasses import dataclass

from orch_runtime.api.cli import sync_options


@dataclass(frozen=True, slots=True)
class Strategy:
    label: str
    name: str
    options: Mapping[str, str]

    @classmethod
    def parse(cls, label: str) -> Strategy:
        """Parse ``NAME[:OPTION=VALUE,...]``. Raises ConfigurationError.

        The prefix ``sync:``, which `orch plugins check` needs, is accepted too.
        """
        label = label.removeprefix("sync:")
        name, _, given = label.partition(":")
        return cls(label, name, sync_options(f"in {label}, the option", given.split(",") if given else ()))

    @property
    def run_options(self) -> list[str]:
        """The options of `orch run` that select this strategy."""
        return ["--sync", self.name, *(f"--sync-opt={key}={value}" for key, value in self.options.items())]
