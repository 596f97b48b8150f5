"""The generator of docs/reference/commands.md, with the help of every command. `make references` runs it."""

import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import override

import click

from orch_core.cli import help_groups
from orch_core.cli.main import orch

PAGE = Path(__file__).parents[1] / "reference/commands.md"
INTRODUCTION = """\
# Commands

<!-- `make references` writes this page from the commands' help texts. Edit those instead. -->

This page has the complete help of every command. In a terminal, `orch COMMAND --help` shows the same text. If it lists
some options only by name, `--help-all` describes those options too.
"""


def page() -> str:
    """Return the text of the page for the installed commands."""
    root = click.Context(orch, info_name="orch", help_option_names=[])
    return "\n".join([INTRODUCTION, *(f"{section.rstrip()}\n" for section in _sections(root))])


def _sections(context: click.Context) -> Iterator[str]:
    """Yield a section with the complete help of the context's command, and one for each command below it."""
    context.meta[help_groups.ALL] = True
    command = context.command
    formatter = MarkdownHelp()
    command.format_help(context, formatter)
    text = re.sub(r"\n{3,}", "\n\n", formatter.getvalue())
    yield f"## {context.command_path}\n\n{text}"
    if isinstance(command, click.Group):
        for name in sorted(command.list_commands(context)):
            if (child := command.get_command(context, name)) and not child.hidden:
                yield from _sections(child.make_context(name, [], context, resilient_parsing=True))


class MarkdownHelp(click.HelpFormatter):
    """A formatter that writes plain Markdown, which both the built site and a repository's site can show."""

    @override
    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        self.write(f"`{prog} {args}".rstrip() + "`\n\n")

    @override
    def write_heading(self, heading: str) -> None:
        self.write(f"**{_escaped(heading)}**\n\n")

    @override
    def write_text(self, text: str) -> None:
        for paragraph in text.split("\n\n"):
            if paragraph.startswith("\b"):  # click's mark for preformatted text
                self.write(textwrap.indent(paragraph[1:].strip("\n"), "    ") + "\n\n")
            else:
                self.write(f"{_escaped(paragraph)}\n\n")

    @override
    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        for term, text in rows:
            self.write(f"* `{term}`: {_escaped(text)}\n" if text else f"* `{term}`\n")
        self.write("\n")


def _escaped(text: str) -> str:
    """Return help text as one line of Markdown, in which only `code` is markup."""
    return re.sub(r"(`[^`]*`)|[\\*_<>\[\]&#]", lambda found: found[1] or f"\\{found[0]}", " ".join(text.split()))


if __name__ == "__main__":
    PAGE.write_text(page())
