"""The `orch logs` subcommand, which prints or follows the workers' output during or after a job."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

import click

from orch_core.cli.options.shared import shown_job_option
from orch_core.contracts.errors import ConfigurationError

FOLLOW_S = 0.2
READ_SIZE = 1024 * 1024


@click.command("logs")
@click.argument("worker", required=False)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until the job ends.")
@shown_job_option
def command(worker: str | None, follow: bool, job: str | None) -> None:
    """Show what workers have printed.

    WORKER: w1, or w1.2 for the second process of w1, or a coordinator such as c0. Default: all workers.
    """
    from orch_core.agent import folder

    shown = folder.to_show(folder.home(), job)
    path = folder.with_logs(shown)
    reader = _Reader(path, worker)
    reader.read()
    while follow and folder.is_living(path):
        time.sleep(FOLLOW_S)
        reader.read()
    if follow:
        reader.read()  # output written between the last read and the end of the job
    reader.end()
    for line in _about(shown, job):
        click.echo(f"orch: {line}", err=True)


def _about(path: Path, job: str | None) -> list[str]:
    """Return the notes to print after the logs: how the job ended, or which other jobs are running too."""
    from orch_core.agent import folder

    if not folder.is_living(path):
        from orch_core.cli.output import job_outcome

        return job_outcome.describe(path)
    others = [folder.job_of(one) for one in folder.living(path.parent) if one != path] if job is None else []
    name = folder.job_of(path)
    return [f"these are the logs of {name}; also running: {', '.join(others)} (--job NAME shows one)"] if others else []


class _Reader:
    """An incremental reader of log files that prints, line by line, what was appended since its last read."""

    def __init__(self, folder: Path, which: str | None) -> None:
        from orch_core.agent.spawn.log_capture import Lines

        self._folder, self._which = folder, which
        self._at: dict[Path, int] = {}
        self._lines: dict[Path, Lines] = {}
        self._new_lines = Lines
        if which is not None and not self._paths():
            known = ", ".join(p.stem for p in _all(folder)) or "none yet"
            raise ConfigurationError(f"there is no log of {which!r} in {folder}; there are: {known}")

    def read(self) -> None:
        for path in self._paths():
            lines = self._lines.setdefault(path, self._new_lines())
            try:
                with path.open("rb") as file:
                    file.seek(self._at.get(path, 0))
                    while data := file.read(READ_SIZE):
                        self._print(path, lines.feed(data, 0.0))
                    self._at[path] = file.tell()
            except BrokenPipeError:
                raise  # stdout was closed; the log file is fine
            except OSError as error:
                raise ConfigurationError(f"{path} cannot be read: {error.strerror}") from error

    def end(self) -> None:
        for path, lines in self._lines.items():
            self._print(path, lines.end())

    def _print(self, path: Path, text: str) -> None:
        if not text:
            return
        if self._which is None:
            text = "".join(f"{path.stem} | {line}\n" for line in text.split("\n")[:-1])
        click.echo(text, nl=False)

    def _paths(self) -> Sequence[Path]:
        which = self._which
        if which is None:
            return _all(self._folder)
        if (self._folder / f"coordinator-{which}" / "log").is_file() and os.sep not in which:
            return [self._folder / f"coordinator-{which}" / "log"]
        incarnations = [p for p in _all(self._folder) if which in (p.stem, p.stem.partition(".")[0])]
        return incarnations[-1:]


def _all(folder: Path) -> list[Path]:
    """Return the paths of all worker logs in a job folder, sorted by slot and incarnation."""
    from orch_core.contracts.ids import WorkerId, worker_order

    found = []
    for path in (folder / "logs").glob("w*.out"):
        try:
            found.append((worker_order(WorkerId(path.stem)), path))
        except ValueError:
            continue
    return [path for _, path in sorted(found)]
