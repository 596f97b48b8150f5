"""The display of a replay's progress on standard error."""

import sys
import time

import click

from orch_runtime.api.jobs import lasted

ON_TERMINAL_S, IN_FILE_S = 0.2, 10.0  # between two updates


class ProgressLine:
    """A progress line that is updated in place on a terminal. A file gets a new line every few seconds."""

    def __init__(self) -> None:
        self._on_terminal = sys.stderr.isatty()
        self._shown_at = 0.0
        self._first: tuple[int, float] | None = None  # the first step after the script's start, and its time
        self._is_open = False

    def show(self, step: int, steps: range) -> None:
        """Show that `step` is the next one of `steps`."""
        now = time.monotonic()
        if step == steps.start:
            self.close()
            click.echo(f"Replaying steps {steps.start} to {steps.stop - 1} in one process", err=True)
            self._first, self._shown_at = None, now
            return
        first, since = self._first = self._first or (step, now)
        if step >= steps.stop - 1:
            self.close()  # the debugger may use the terminal next
        elif step > first and now - self._shown_at >= (ON_TERMINAL_S if self._on_terminal else IN_FILE_S):
            left = lasted((steps.stop - step) * (now - since) / (step - first))
            text = f"step {step}: {step - steps.start} of {len(steps)} done, about {left} left"
            click.echo(f"\r{text}\x1b[K" if self._on_terminal else text, err=True, nl=not self._on_terminal)
            self._shown_at, self._is_open = now, self._on_terminal

    def close(self) -> None:
        """Erase the line."""
        if self._is_open:
            click.echo("\r\x1b[K", err=True, nl=False)
        self._is_open = False
