"""A Sphinx extension that generates the navigation from the index, and the reference of commands from click."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

import click
from typing_extensions import override

from orch_core.cli import help_groups
from orch_core.cli.main import orch


def setup(app: Any) -> None:
    """Register the extension with Sphinx."""
    app.connect("source-read", _complete_page)


def navigation(index: str) -> Iterator[str]:
    """Yield a group of the sidebar for each heading of the index, and for each topic in its table of the reference."""
    parts = re.split(r"^(?:##|\|) (\w[\w ]*?)(?= \| \[|$)", index, flags=re.MULTILINE)
    for title, text in zip(parts[1::2], parts[2::2], strict=True):
        if links := re.findall(r"\[([^]]+)\]\(([^)#]+)\.md\)", text):
            yield _toctree(title, (f"{name.replace('`', '')} <{page}>" for name, page in links))
    yield _toctree("Packages and examples", ["/README", "/plugins/*/README", "/examples/*/README"])


def commands(context: click.Context) -> Iterator[str]:
    """Yield a section with the complete help of the context's command, and one for each command below it."""
    context.meta[help_groups.ALL] = True
    command, formatter = context.command, MarkdownHelp()
    command.format_help(context, formatter)
    yield f"## {context.command_path}\n\n{formatter.getvalue()}"
    if isinstance(command, click.Group):
        for name in sorted(command.list_commands(context)):
            if (child := command.get_command(context, name)) and not child.hidden:
                yield from commands(child.make_context(name, [], context, resilient_parsing=True))


class MarkdownHelp(click.HelpFormatter):
    """A formatter that writes Markdown, so that the site has the same text and groups as the terminal."""

    @override
    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        self.write(f"```\n{prog} {args}\n```\n\n")

    @override
    def write_heading(self, heading: str) -> None:
        self.write(f"```{{rubric}} {_escaped(heading)}\n```\n\n")

    @override
    def write_text(self, text: str) -> None:
        for paragraph in text.split("\n\n"):
            is_preformatted = paragraph.startswith("\b")
            self.write(f"```{paragraph[1:]}\n```\n\n" if is_preformatted else f"{_escaped(paragraph)}\n\n")

    @override
    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        for term, text in rows:
            self.write(f"`{term}`\n: {_escaped(text)}\n\n" if text else f"`{term}`\n\n")


def _complete_page(app: Any, page: str, source: list[str]) -> None:
    if page == app.config.root_doc:
        source[0] = "\n".join([source[0], *navigation(source[0])])
    elif page == "docs/reference/commands":
        source[0] = "\n".join([source[0], *commands(click.Context(orch, info_name="orch", help_option_names=[]))])


def _toctree(title: str, entries: Iterable[str]) -> str:
    return "\n".join(["```{toctree}", ":hidden:", ":glob:", f":caption: {title}", "", *entries, "```\n"])


def _escaped(text: str) -> str:
    """Return help text as one line of Markdown, in which only `code` is markup."""
    return re.sub(r"(`[^`]*`)|[\\*_<>\[\]&#]", lambda found: found[1] or f"\\{found[0]}", " ".join(text.split()))
