"""Grouped help output: `--help` describes only the common commands or options, and `--help-all` describes them all."""

import textwrap
from collections.abc import Mapping

import click

ALL = "--help-all"


def _show_all(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        ctx.meta[ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


help_all_option = click.help_option(ALL, help="Describe everything.", callback=_show_all)


def write_groups(
    ctx: click.Context, formatter: click.HelpFormatter, rows: Mapping[str, tuple[str, str]], groups: Mapping[str, str]
) -> None:
    """Write help `rows` in sections. `groups` maps titles to row names; unlisted rows go into the first section."""
    unlisted = [name for name in rows if name not in " ".join(groups.values()).split()]
    for at, (title, listed) in enumerate(groups.items()):
        names = [name for name in listed.split() if name in rows] + ([] if at else unlisted)
        if names and (not at or ALL in ctx.meta):
            with formatter.section(title):
                formatter.write_dl([rows[name] for name in names])
            formatter.write("" if ALL in ctx.meta else "\n")
        elif names:
            wrapper = textwrap.TextWrapper(formatter.width, f"{title}:".ljust(15), " " * 15, break_on_hyphens=False)
            formatter.write(wrapper.fill(" ".join(names)) + "\n")
