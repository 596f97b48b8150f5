"""The `--help` output and shell completion for commands that start a job.

These commands have too many options for one screen, so the help groups and shortens them.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import click
from click.shell_completion import CompletionItem

from orch_core import plugins
from orch_core.cli.help_groups import ALL, help_all_option, write_groups
from orch_runtime.frontend.options import required_plugins, typed_secrets
from orch_runtime.frontend.options.flag_declaration import Group
from orch_runtime.frontend.options.flag_lists import help_groups
from orch_runtime.frontend.options.network_options import TOKEN_FILE


class JobCommand(click.Command):
    """A click command whose help groups its options by task. `--help` briefly describes only the common options."""

    groups: ClassVar[Mapping[str, str]] = help_groups(TOKEN_FILE)
    #: Whether a configuration file or a resumed job can select other plugins than the command line does.
    merges_options: ClassVar[bool] = False

    def __init__(self, name: str, **more: Any) -> None:
        super().__init__(name, **more)
        help_all_option(self)

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Parse `args` without their secrets, so that no message or stored command can repeat one."""
        concealed = typed_secrets.conceal_command(args)
        if concealed != args and parent is not None and (typed := parent.find_root().obj):
            parent.find_root().obj = (*typed[: -len(args)], *concealed)
        return super().make_context(info_name, concealed, parent, **extra)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        remaining = super().parse_args(ctx, args)
        if not self.merges_options and not ctx.resilient_parsing:
            required_plugins.require(ctx.params)
        return remaining

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {}
        for param in self.params:
            if isinstance(param, click.Option) and (record := param.get_help_record(ctx)):
                sentence, stop, _ = record[1].partition(". ")
                rows[param.opts[0]] = record if ALL in ctx.meta else (record[0], sentence + stop.strip())
        if "--sync" in rows:
            names = [plugin.name for plugin in plugins.installed().available() if plugin.kind == "sync"]
            usage, text = rows["--sync"]
            rows["--sync"] = (usage, f"{text} Installed: {', '.join(names) or 'none'}.")
        write_groups(ctx, formatter, rows, {Group.COMMON.value: "", **self.groups})

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Offer shell completions for option names, falling back to file names for the script and its arguments."""
        return super().shell_complete(ctx, incomplete) or [CompletionItem(incomplete, type="file")]
