"""A demo's narration: messages that are printed with the seconds since the demo began, and kept for the report."""

import shutil
import textwrap
import time
from dataclasses import dataclass, field

import click

WIDEST = 110


@dataclass(frozen=True, slots=True)
class Line:
    at_s: float
    text: str


@dataclass(slots=True)
class Story:
    began: float = field(default_factory=time.monotonic)
    lines: list[Line] = field(default_factory=list)

    def say(self, text: str) -> None:
        line = Line(time.monotonic() - self.began, text)
        self.lines.append(line)
        margin = f"{line.at_s:7.1f} s  "
        click.echo(textwrap.fill(text, width(), initial_indent=margin, subsequent_indent=" " * len(margin)))


def width() -> int:
    return max(40, min(WIDEST, shutil.get_terminal_size((WIDEST, 24)).columns))
