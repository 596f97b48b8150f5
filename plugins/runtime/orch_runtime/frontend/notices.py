"""The printing of orch's own one-line messages, by commands that have no `Display`."""

import click


def print_notice(text: str) -> None:
    """Print `text` to standard error, after the prefix "orch: "."""
    click.echo(f"orch: {text}", err=True)
