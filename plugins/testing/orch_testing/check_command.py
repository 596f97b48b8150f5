"""The `orch plugins check sync:NAME` subcommand, which tests that a sync strategy obeys the rules recovery needs.

The checks come from the conformance suite. They run in a subprocess, so this process never imports torch.
"""

import json
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.cli import ProgressLine, sync_options

CHECKS = "orch_testing.sync_runner"
# The text that the terminal shows for each check. The keys are the names of the checks, which `--json` prints.
DESCRIPTIONS = {
    "reduce keeps the rules": "reduce follows the rules for sync strategies",
    "every kind of parameter goes through": "reduce accepts bfloat16, float64 and complex64 parameters",
    "it is what its class says": "the class attributes is_mean and reads_grad_later match what reduce does",
    "any number of workers gives the same bits": "the result does not depend on the number of workers",
    "any deal gives the same bits": "the result does not depend on which worker computes which shard",
    "a death in the step gives the same bits unless shard state was lost": (
        "a worker's death does not change the result, unless tensors stored with comm.stage are lost"
    ),
    "a joining worker gives the same bits": "adding a worker does not change the result",
    "a step without gradients goes through": "the result is finite even if every parameter's .grad is None",
    "the same inputs give the same bits": "two runs with the same inputs give the same result",
    "comparing one bucket with several": "comparing the results with one bucket and with several",
    "measuring what it sends": "measuring how many bytes the strategy sends",
}


@click.command("check")
@click.argument("plugin", metavar="sync:NAME")
@click.option("--sync-opt", metavar="K=V", multiple=True, help="An option of the plugin. Can be given several times.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(plugin: str, sync_opt: tuple[str, ...], as_json: bool) -> int:
    """Check that an installed gradient strategy gives the same bits on any number of workers, even if one dies.

    Exit code 1: the strategy breaks a rule, and the output shows the line. A note does not change the exit code.
    """
    from orch_core import plugins

    kind, _, name = plugin.partition(":")
    if kind != "sync" or not name:
        raise ConfigurationError(f"{plugin!r} should look like sync:NAME; only sync plugins can be checked so far")
    options = sync_options("--sync-opt", sync_opt)
    plugins.installed().convert("sync", name, options)
    found = plugins.installed().find("sync", name)
    report = Report(str(found), quiet=as_json)
    for message in _check(name, options):
        report.take(message)
    if as_json:
        plugin_shown = {"name": found.name, "dist": found.dist, "version": found.version}
        click.echo(json.dumps({"version": 1, "plugin": plugin_shown, **report.plain()}, indent=2))
    return 0 if report.passed else 1


class Report:
    """The results of the checks, printed as they arrive. On a terminal, the running check is shown too."""

    def __init__(self, title: str, *, quiet: bool) -> None:
        self._checks: list[dict[str, Any]] = []
        self._notes: list[str] = []
        self._sent: float | None = None
        self._running = "loading torch and the strategy"
        self._quiet = quiet
        self._line = ProgressLine()
        self._print(title)
        self._show_running()

    @property
    def passed(self) -> bool:
        return self._sent is not None

    def take(self, message: Mapping[str, Any]) -> None:
        """Record and print one message from the subprocess that runs the checks.

        Raises ConfigurationError if the strategy cannot be created.
        """
        self._line.clear()
        match message:
            case {"refused": str(why)}:
                raise ConfigurationError(why)
            case {"begins": str(what)}:
                self._running = what
                self._show_running()
            case {"ended": str(what), "broken": list(broken)}:
                self._end(what, broken)
            case {"note": str(note)}:
                self._notes.append(note)
                self._print(textwrap.fill(note, 110, initial_indent="  note    ", subsequent_indent=" " * 10))
            case {"sent": float(share)}:
                self._sent = share
                self._print(
                    f"the strategy sends {100 * share:.1f} % as many bytes as all-reduce (two workers, one shard each)"
                )
            case {"left_out": int(number)} if number:
                self._print(f"the other {number} checks run once this one passes")
            case {"died": str(how)}:
                self._end(self._running, [{"sentence": f"the process with the strategy has ended: {how}"}])

    def plain(self) -> dict[str, Any]:
        return {"passed": self.passed, "checks": self._checks, "notes": self._notes, "sent": self._sent}

    def _end(self, what: str, broken: Sequence[Mapping[str, Any]]) -> None:
        self._checks.append({"check": what, "broken": broken})
        self._print(f"  {'broken' if broken else 'ok':<6}  {DESCRIPTIONS.get(what, what)}")
        for one in broken:
            self._print(f"          {one['sentence']}")
            if "file" in one:
                self._print(f"            {_short(one['file'])}:{one['line']}:  {one['source']}")

    def _print(self, text: str) -> None:
        if not self._quiet:
            click.echo(text)

    def _show_running(self) -> None:
        self._line.show(f"  ...     {DESCRIPTIONS.get(self._running, self._running)}")


def _check(name: str, options: Mapping[str, str]) -> Iterator[Mapping[str, Any]]:
    """Run the checks in a subprocess and yield its JSON messages. The subprocess never outlives the generator."""
    program = [sys.executable, "-P", "-m", CHECKS, name, json.dumps(options)]
    done = False
    # A separate process group keeps Ctrl-C from reaching the subprocess.
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        assert process.stdout is not None
        try:
            for message in map(json.loads, process.stdout):
                done |= "done" in message
                yield message
        except BaseException:
            process.kill()
            raise
    if not done:
        code = process.returncode
        yield {"died": f"exit code {code}" if code >= 0 else f"killed by signal {-code} ({signal.Signals(-code).name})"}


def _short(file: str) -> str:
    """Return the path relative to the working directory if the file is inside it, and unchanged otherwise."""
    path = Path(file)
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else file
